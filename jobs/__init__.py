"""The commands, servers and scheduled jobs, which connect the other packages to each other."""
