from tests.services.client.features.files.test_export_marks import *  # noqa: F403
