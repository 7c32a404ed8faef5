"""Render and start orchestrations, and interpret their states and results.

Start at ``orchestrations``, which starts a job and polls for its return. ``orchestration_result``
parses that. To skip states, the job includes the SLS of ``no_op_states``, which ``generated_sls``
stores. ``sls_renderer`` shows the states beforehand.
"""
