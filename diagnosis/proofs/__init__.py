"""The changes to victims and culprits, and the one test of whether a change has fixed a finding."""
