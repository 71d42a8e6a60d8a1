"""The `Admin` port, through which every interface sends its administrative operations, and its two implementations."""
