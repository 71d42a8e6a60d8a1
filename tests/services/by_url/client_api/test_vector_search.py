from tests.services.features.test_vector_search import *  # noqa: F403
