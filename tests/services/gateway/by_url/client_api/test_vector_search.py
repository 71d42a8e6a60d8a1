from tests.services.client.features.test_vector_search import *  # noqa: F403
