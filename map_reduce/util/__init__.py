"""Helpers that know nothing about jobs or the ring."""
