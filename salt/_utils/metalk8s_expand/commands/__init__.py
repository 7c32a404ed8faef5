"""The runner functions: parse the arguments, call the operations, and render the result.

A call enters through ``boundary``, which turns errors into exit codes. The module of the command
then gets a ``CommandContext``, which adds the terminal and the declaration to the cluster's
clients.

Start at ``lifecycle``. A command that adds, prepares or removes nodes describes itself as an
``Action``, as ``remove_node`` shows. ``lifecycle`` previews it, prompts, has ``exclusive_run`` take
the lock and open the journal, and saves the report. Commands that only read take no lock.
"""
