"""The first migration."""

from django.db import migrations, models


class Migration(migrations.Migration):
    """Creates the table of notes."""

    initial = True
    operations = (
        migrations.CreateModel(
            "Note",
            [
                ("id", models.BigAutoField("ID", auto_created=True, primary_key=True, serialize=False)),
                ("body", models.TextField()),
            ],
        ),
    )
