"""Decodes text, and divides it into lines or longer records."""
