"""The schedule of ``colocate serve``, and the child processes that run its jobs."""
