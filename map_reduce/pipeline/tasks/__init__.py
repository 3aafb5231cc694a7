"""The parts of pipelines that run in worker processes."""
