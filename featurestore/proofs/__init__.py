"""The proof of a fix: the circumstances of a finding, the tests after a change, and the state that follows."""
