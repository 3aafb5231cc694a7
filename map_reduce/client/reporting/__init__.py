"""Reports progress, warnings and errors to the user."""
