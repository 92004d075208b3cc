"""The parent process of ``colocate serve``: runs the HTTP worker, scheduled jobs and watches."""
