"""The robust regression of one victim on its co-runners. Start with `victim.fit_victim`."""
