"""The placement rules. `rules.registry` lists them."""
