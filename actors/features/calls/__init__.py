"""`Database.call`: runs users' functions in child processes of the primary."""
