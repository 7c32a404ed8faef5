"""The work that replaces the states which a run skips or postpones."""
