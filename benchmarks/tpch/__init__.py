"""The 22 queries of TPC-H, with the parameters that its specification gives for validation.

They are derived from the benchmark of the Transaction Processing Performance Council. The times
measured here are not comparable with published results of TPC-H.
"""
