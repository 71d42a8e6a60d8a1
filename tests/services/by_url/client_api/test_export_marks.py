from tests.services.features.files.test_export_marks import *  # noqa: F403
