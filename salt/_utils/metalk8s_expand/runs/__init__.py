"""What expansions and removals share: the lock, the journal, steps, progress and reports."""
