from tests.services.client.test_transactions import *  # noqa: F403

# It lowers the size limit of the cluster's own connections.
del test_a_first_statement_that_is_too_large_to_be_sent_begins_nothing  # noqa: F821
