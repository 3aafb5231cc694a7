"""Finds out from samples how the files of a job are to be read, and tells the user."""
