"""The processes in which a primary runs the functions of `Database.call`."""
