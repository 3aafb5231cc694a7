"""Opens files wherever they are stored, as streams of bytes."""
