"""What every run shares: the lock, the journal, steps and their scheduler, output and reports."""
