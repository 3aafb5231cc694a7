"""The part of a pipeline that runs in worker processes: it turns a plan into functions for tasks."""
