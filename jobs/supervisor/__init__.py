"""The parent process of ``colocate serve``: runs workers, scheduled jobs and watches."""
