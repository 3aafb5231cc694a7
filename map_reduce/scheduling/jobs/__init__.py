"""Decides which task runs where and when, in pure code."""
