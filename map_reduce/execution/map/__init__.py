"""Calls the user's map function and collects its pairs."""
