"""Groups the outputs of map tasks and calls the user's reduce function."""
