"""The values, messages, errors and limits that all parts share. Nothing here performs I/O."""
