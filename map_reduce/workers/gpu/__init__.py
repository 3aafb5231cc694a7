"""Runs the calls of ``on_gpu`` functions in a job's GPU processes.

A GPU process is a worker without a slot. Its only attempt serves the job's other workers::

    worker                          node                              GPU process
    caller.py ── ConnectToGpu ────▶ pool/gpu_processes.py
              ◀─ GpuConnection ──── (a socket pair) ─ GpuConnection ─▶ server.py
              ── Request, with the arguments in shared memory ───────▶
              ◀─ Reply ───────────────────────────────────────────────

``protocol.py`` has these messages, and ``execution/gpu_calls.py`` gives a call the context of its
caller. See ``docs/internals/gpu-processes.md``.
"""
