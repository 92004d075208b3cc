"""The simulators, fakes and real programs that the tests and the benchmarks share."""
