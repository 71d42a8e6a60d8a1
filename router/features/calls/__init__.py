"""`Database.call`: the caller's side, and the code of the process that runs functions on the primary's node."""
