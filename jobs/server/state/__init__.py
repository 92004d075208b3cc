"""The state that a worker serves from: the snapshot, the watched cluster and the assumed pods."""
