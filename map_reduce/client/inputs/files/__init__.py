"""Lists the files of an input, and cuts them into splits."""
