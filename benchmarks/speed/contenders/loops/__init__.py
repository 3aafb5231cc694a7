"""The scripts that ``speed/loops`` times, and the modules that they share."""
