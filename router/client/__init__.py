"""The public handles (databases, sessions, transactions and statements), and the calls that connect to a system."""
