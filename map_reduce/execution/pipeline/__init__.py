"""The plan of a pipeline, and the parts that carry it out in worker processes."""
