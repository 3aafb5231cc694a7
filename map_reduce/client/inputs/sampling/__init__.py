"""Takes samples of an input: to estimate the cost of a job, and to divide keys for sorting."""
