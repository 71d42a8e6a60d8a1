"""The server side of the features. The engine, the scheduler and the writer import none of them."""
