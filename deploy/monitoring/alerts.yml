# Alerts for gradfoldd. Severity "page" needs attention at once, "ticket" within a day.
groups:
  - name: gradfold
    rules:
      - alert: GradfoldDown
        expr: up{job="gradfoldd"} == 0 or gradfoldd_ready == 0
        for: 30s
        labels:
          severity: page
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} does not accept requests"
          description: "The workers wait and try again. With --state-dir off, a restart of the server deletes its jobs. Elastic workers recover their job, but other workers must be started again."

      - alert: GradfoldRestarts
        expr: changes(process_start_time_seconds{job="gradfoldd"}[1h]) > 2
        labels:
          severity: page
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} restarts again and again"
          description: "The server has started {{ $value }} times within an hour. Its log has the reason."

      - alert: GradfoldRoundStuck
        expr: >-
          gradfoldd_job_open_round_age_seconds > 120
          and gradfoldd_job_final_workers > 0
          and gradfoldd_job_final_workers < gradfoldd_job_workers
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "job {{ $labels.exported_job }} waits for missing workers"
          description: "Some workers have finished the open round, others have not. The round was opened {{ $value }} s ago. `gradfoldctl status {{ $labels.exported_job }}` lists the missing workers."

      - alert: GradfoldWorkersGone
        expr: >-
          gradfoldd_job_stalled_seconds > 300
          and gradfoldd_job_final_workers == 0
          unless gradfoldd_job_live_workers > 0
        labels:
          severity: page
        annotations:
          summary: "job {{ $labels.exported_job }} has no workers any more"
          description: "The job has not ended, and no worker has pushed for {{ $value }} s. Start the workers again, or export what you need and delete the job: `gradfoldctl delete {{ $labels.exported_job }}`."

      - alert: GradfoldStepStuck
        expr: gradfoldd_job_stalled_seconds > 300 and gradfoldd_job_live_workers > 0
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "elastic job {{ $labels.exported_job }} makes no progress"
          description: "Workers are connected, but the step has made no progress for {{ $value }} s. `gradfoldctl status {{ $labels.exported_job }}` shows what each worker does, and the last refusal."

      - alert: GradfoldMicrobatchKillsWorkers
        expr: gradfoldd_job_microbatch_deaths >= 3
        labels:
          severity: page
        annotations:
          summary: "workers of elastic job {{ $labels.exported_job }} keep dying in one micro-batch"
          description: "{{ $value }} workers were lost in the same micro-batch, so its data may be the cause. `gradfoldctl status {{ $labels.exported_job }}` names the step and the micro-batch."

      - alert: GradfoldRefusesWorkers
        # increase() misses the refusals of a new job before its first scrape.
        expr: >-
          (increase(gradfoldd_job_refusals_total[5m]) > 0
          or (gradfoldd_job_refusals_total > 0 unless gradfoldd_job_refusals_total offset 5m)
          and on (instance) up offset 5m == 1)
          unless ignoring (code) gradfoldd_job_finished == 1
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} refuses requests of job {{ $labels.exported_job }}: {{ $labels.code }}"
          description: "The log of the server has the worker and the reason. UNAUTHENTICATED: the token has expired or was revoked. NON_FINITE: the gradients of a worker contain NaN or infinity. CHECKSUM_MISMATCH: data changed on the network or in a worker's memory."

      - alert: GradfoldPushesWait
        expr: gradfoldd_pushes_waiting > 0
        for: 2m
        labels:
          severity: ticket
        annotations:
          summary: "workers of gradfoldd on {{ $labels.instance }} wait for memory"
          description: "The server has no memory for their pushes. Increase --memory, or run fewer trainings at the same time."

      - alert: GradfoldMemoryNearlyFull
        expr: gradfoldd_memory_used_bytes > 0.8 * gradfoldd_memory_limit_bytes
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} has little memory left"
          description: "The server may refuse new jobs. Increase --memory, or start the next training when another one has ended."

      - alert: GradfoldRefusesJobs
        expr: increase(gradfoldd_memory_refusals_total[5m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} refuses jobs for lack of memory"
          description: "`gradfoldctl status` shows which jobs hold the memory. Export and delete a job, or increase --memory or the quota of the token."

      - alert: GradfoldRefusesConnections
        expr: increase(gradfoldd_connections_refused_total[5m]) > 0
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} refuses connections"
          description: "The number of connections has reached --max-connections."

      - alert: GradfoldCertificateEnds
        expr: 0 < gradfoldd_certificate_expires_timestamp_seconds < time() + 14 * 86400
        labels:
          severity: ticket
        annotations:
          summary: "the certificate of gradfoldd on {{ $labels.instance }} ends soon"
          description: "Replace the files of --tls-cert and --tls-key. The server reads them without a restart."

      - alert: GradfoldInsecure
        expr: gradfoldd_insecure == 1
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "everybody can use gradfoldd on {{ $labels.instance }}"
          description: "The server was started with --insecure: it uses neither TLS nor tokens."

      - alert: GradfoldRefusesClients
        expr: rate(gradfoldd_unauthenticated_total[5m]) > 1
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} refuses clients without a valid token"
          description: "Workers have no token or a wrong one, or somebody tries tokens. The log of the server has the addresses."

      - alert: GradfoldInternalError
        expr: increase(gradfoldd_replies_total{code="INTERNAL"}[5m]) > 0
        labels:
          severity: page
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} has an internal error"
          description: "This is a bug in gradfoldd. Save the log, restart the server, and report the bug."

      - alert: GradfoldStateFull
        expr: gradfoldd_state_free_bytes < 0.1 * gradfoldd_state_size_bytes or gradfoldd_state_full == 1
        for: 1m
        labels:
          severity: ticket
        annotations:
          summary: "The state directory of gradfoldd on {{ $labels.instance }} is almost full"
          description: "When it is full, the server refuses new pushes and jobs. Remove other files from its file system, or enlarge the file system."

      - alert: GradfoldStateGone
        expr: gradfoldd_state_deleted == 1
        labels:
          severity: page
        annotations:
          summary: "The state directory of gradfoldd on {{ $labels.instance }} is deleted"
          description: "The server refuses pushes, and its jobs end with it. Export the jobs, and restart the server."

      - alert: GradfoldDescriptorsShort
        expr: process_open_fds{job="gradfoldd"} > 0.9 * process_max_fds{job="gradfoldd"}
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "gradfoldd on {{ $labels.instance }} has few file descriptors left"
          description: "Increase LimitNOFILE in the service, or find out which clients open so many connections."
