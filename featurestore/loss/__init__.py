"""Measure each workload's harm, calls and conditions by the minute, and the hourly loss that the fits estimate."""
