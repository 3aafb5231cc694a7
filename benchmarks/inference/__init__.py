"""Batch inference with one GPU, against a PyTorch ``DataLoader``. Start at ``compare.py``."""
