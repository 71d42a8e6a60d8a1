"""The program that runs the functions of `Database.call` in a child process of the primary."""
