"""The follower actor, and the journal in which it durably stores the logs of its databases."""
