"""Trials, which measure the benefit of the advice: their storage, the draw of arms, and the guardrail."""
