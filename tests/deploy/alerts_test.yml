# Unit tests of deploy/monitoring/alerts.yml, for `promtool test rules`.
rule_files:
  - ../../deploy/monitoring/alerts.yml
evaluation_interval: 10s

tests:
  - name: the server is down
    interval: 10s
    input_series:
      - series: up{job="gradfoldd", instance="a"}
        values: 1x6 0x60
    alert_rule_test:
      - alertname: GradfoldDown
        eval_time: 1m
        exp_alerts: []
      - alertname: GradfoldDown
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, job: gradfoldd, instance: a}
            exp_annotations:
              summary: "gradfoldd on a does not accept requests"
              description: "The workers wait and try again. With --state-dir off, a restart of the server deletes its jobs. Elastic workers recover their job, but other workers must be started again."

  - name: one of four workers does not finish its round; of other jobs none or all are final
    interval: 10s
    input_series:
      - series: gradfoldd_job_open_round_age_seconds{exported_job="digits", instance="a"}
        values: 0+10x60
      - series: gradfoldd_job_final_workers{exported_job="digits", instance="a"}
        values: 3x60
      - series: gradfoldd_job_workers{exported_job="digits", instance="a"}
        values: 4x60
      - series: gradfoldd_job_open_round_age_seconds{exported_job="idle", instance="a"}
        values: 0+10x60
      - series: gradfoldd_job_final_workers{exported_job="idle", instance="a"}
        values: 0x60
      - series: gradfoldd_job_workers{exported_job="idle", instance="a"}
        values: 4x60
      - series: gradfoldd_job_open_round_age_seconds{exported_job="closing", instance="a"}
        values: 0+10x60
      - series: gradfoldd_job_final_workers{exported_job="closing", instance="a"}
        values: 4x60
      - series: gradfoldd_job_workers{exported_job="closing", instance="a"}
        values: 4x60
    alert_rule_test:
      - alertname: GradfoldRoundStuck
        eval_time: 2m
        exp_alerts: []
      - alertname: GradfoldRoundStuck
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: page, exported_job: digits, instance: a}
            exp_annotations:
              summary: "job digits waits for missing workers"
              description: "Some workers have finished the open round, others have not. The round was opened 300 s ago. `gradfoldctl status digits` lists the missing workers."

  - name: a server that was upgraded once, and one that crashes again and again
    interval: 10s
    input_series:
      - series: process_start_time_seconds{job="gradfoldd", instance="upgraded"}
        values: 1x30 300x300
      - series: process_start_time_seconds{job="gradfoldd", instance="crashing"}
        values: 1x30 300x6 _x3 390x6 450x300
    alert_rule_test:
      - alertname: GradfoldRestarts
        eval_time: 5m
        exp_alerts: []
      - alertname: GradfoldRestarts
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: page, job: gradfoldd, instance: crashing}
            exp_annotations:
              summary: "gradfoldd on crashing restarts again and again"
              description: "The server has started 3 times within an hour. Its log has the reason."

  - name: all workers of one job are gone; another job waits for one of its workers
    interval: 10s
    input_series:
      - series: gradfoldd_job_stalled_seconds{exported_job="gone", instance="a"}
        values: 0x6 10+10x60
      - series: gradfoldd_job_final_workers{exported_job="gone", instance="a"}
        values: 0x70
      - series: gradfoldd_job_stalled_seconds{exported_job="waits", instance="a"}
        values: 0x6 10+10x60
      - series: gradfoldd_job_final_workers{exported_job="waits", instance="a"}
        values: 3x70
    alert_rule_test:
      - alertname: GradfoldWorkersGone
        eval_time: 5m
        exp_alerts: []
      - alertname: GradfoldWorkersGone
        eval_time: 7m
        exp_alerts:
          - exp_labels: {severity: page, exported_job: gone, instance: a}
            exp_annotations:
              summary: "job gone has no workers any more"
              description: "The job has not ended, and no worker has pushed for 360 s. Start the workers again, or export what you need and delete the job: `gradfoldctl delete gone`."

  - name: of three elastic jobs, one has frozen workers, one has lost its workers, and one is finished
    interval: 10s
    input_series:
      - series: gradfoldd_job_stalled_seconds{exported_job="frozen", instance="a"}
        values: 0x6 10+10x60
      - series: gradfoldd_job_final_workers{exported_job="frozen", instance="a"}
        values: 0x70
      - series: gradfoldd_job_live_workers{exported_job="frozen", instance="a"}
        values: 2x70
      - series: gradfoldd_job_microbatch_deaths{exported_job="frozen", instance="a"}
        values: 1x70
      - series: gradfoldd_job_stalled_seconds{exported_job="dying", instance="a"}
        values: 0x6 10+10x60
      - series: gradfoldd_job_final_workers{exported_job="dying", instance="a"}
        values: 0x70
      - series: gradfoldd_job_live_workers{exported_job="dying", instance="a"}
        values: 0x70
      - series: gradfoldd_job_microbatch_deaths{exported_job="dying", instance="a"}
        values: 3x70
      - series: gradfoldd_job_stalled_seconds{exported_job="done", instance="a"}
        values: 0x70
      - series: gradfoldd_job_final_workers{exported_job="done", instance="a"}
        values: 0x70
      - series: gradfoldd_job_live_workers{exported_job="done", instance="a"}
        values: 0x70
      - series: gradfoldd_job_microbatch_deaths{exported_job="done", instance="a"}
        values: 0x70
      - series: gradfoldd_job_finished{exported_job="done", instance="a"}
        values: 1x70
      - series: gradfoldd_job_refusals_total{exported_job="done", instance="a", code="NON_FINITE"}
        values: 0x40 1x30
    alert_rule_test:
      - alertname: GradfoldStepStuck
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page, exported_job: frozen, instance: a}
            exp_annotations:
              summary: "elastic job frozen makes no progress"
              description: "Workers are connected, but the step has made no progress for 420 s. `gradfoldctl status frozen` shows what each worker does, and the last refusal."
      - alertname: GradfoldWorkersGone
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page, exported_job: dying, instance: a}
            exp_annotations:
              summary: "job dying has no workers any more"
              description: "The job has not ended, and no worker has pushed for 420 s. Start the workers again, or export what you need and delete the job: `gradfoldctl delete dying`."
      - alertname: GradfoldMicrobatchKillsWorkers
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: page, exported_job: dying, instance: a}
            exp_annotations:
              summary: "workers of elastic job dying keep dying in one micro-batch"
              description: "3 workers were lost in the same micro-batch, so its data may be the cause. `gradfoldctl status dying` names the step and the micro-batch."
      - alertname: GradfoldRefusesWorkers
        eval_time: 8m
        exp_alerts: []

  - name: refusals of a job have a reason
    interval: 10s
    input_series:
      - series: gradfoldd_job_refusals_total{exported_job="digits", instance="a", code="NON_FINITE"}
        values: 0x6 1x60
      - series: gradfoldd_job_refusals_total{exported_job="digits", instance="a", code="CONFLICT"}
        values: 7x60
    alert_rule_test:
      - alertname: GradfoldRefusesWorkers
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, exported_job: digits, instance: a, code: NON_FINITE}
            exp_annotations:
              summary: "gradfoldd on a refuses requests of job digits: NON_FINITE"
              description: "The log of the server has the worker and the reason. UNAUTHENTICATED: the token has expired or was revoked. NON_FINITE: the gradients of a worker contain NaN or infinity. CHECKSUM_MISMATCH: data changed on the network or in a worker's memory."

  - name: a new job is refused before its first scrape; a new Prometheus ignores old refusals
    interval: 10s
    input_series:
      - series: up{job="gradfoldd", instance="a"}
        values: 1x120
      - series: gradfoldd_job_refusals_total{exported_job="new", instance="a", code="NON_FINITE"}
        values: _x60 1x60
      - series: gradfoldd_job_refusals_total{exported_job="old", instance="a", code="CONFLICT"}
        values: 7x120
    alert_rule_test:
      - alertname: GradfoldRefusesWorkers
        eval_time: 2m
        exp_alerts: []
      - alertname: GradfoldRefusesWorkers
        eval_time: 11m
        exp_alerts:
          - exp_labels: {severity: ticket, exported_job: new, instance: a, code: NON_FINITE}
            exp_annotations:
              summary: "gradfoldd on a refuses requests of job new: NON_FINITE"
              description: "The log of the server has the worker and the reason. UNAUTHENTICATED: the token has expired or was revoked. NON_FINITE: the gradients of a worker contain NaN or infinity. CHECKSUM_MISMATCH: data changed on the network or in a worker's memory."
      - alertname: GradfoldRefusesWorkers
        eval_time: 16m
        exp_alerts: []

  - name: memory is short
    interval: 10s
    input_series:
      - series: gradfoldd_pushes_waiting{instance="a"}
        values: 2x120
      - series: gradfoldd_memory_used_bytes{instance="a"}
        values: 70x30 85x90
      - series: gradfoldd_memory_refusals_total{instance="a"}
        values: 0x30 1x90
      - series: gradfoldd_memory_limit_bytes{instance="a"}
        values: 100x120
      - series: process_open_fds{job="gradfoldd", instance="a"}
        values: 950x120
      - series: process_max_fds{job="gradfoldd", instance="a"}
        values: 1000x120
    alert_rule_test:
      - alertname: GradfoldPushesWait
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "workers of gradfoldd on a wait for memory"
              description: "The server has no memory for their pushes. Increase --memory, or run fewer trainings at the same time."
      - alertname: GradfoldRefusesJobs
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "gradfoldd on a refuses jobs for lack of memory"
              description: "`gradfoldctl status` shows which jobs hold the memory. Export and delete a job, or increase --memory or the quota of the token."
      - alertname: GradfoldMemoryNearlyFull
        eval_time: 6m
        exp_alerts: []
      - alertname: GradfoldMemoryNearlyFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "gradfoldd on a has little memory left"
              description: "The server may refuse new jobs. Increase --memory, or start the next training when another one has ended."
      - alertname: GradfoldDescriptorsShort
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: ticket, job: gradfoldd, instance: a}
            exp_annotations:
              summary: "gradfoldd on a has few file descriptors left"
              description: "Increase LimitNOFILE in the service, or find out which clients open so many connections."

  - name: refusals and errors are counted
    interval: 10s
    input_series:
      - series: gradfoldd_connections_refused_total{instance="a"}
        values: 0x6 1x60
      - series: gradfoldd_certificate_expires_timestamp_seconds{instance="soon"}
        values: 1000000x60
      - series: gradfoldd_certificate_expires_timestamp_seconds{instance="late"}
        values: 2000000x60
      - series: gradfoldd_certificate_expires_timestamp_seconds{instance="none"}
        values: 0x60
      - series: gradfoldd_insecure{instance="a"}
        values: 1x600
      - series: gradfoldd_insecure{instance="b"}
        values: 0x600
      - series: gradfoldd_unauthenticated_total{instance="a"}
        values: 0+20x600
      - series: gradfoldd_replies_total{instance="a", code="INTERNAL"}
        values: 0x6 1x60
      - series: gradfoldd_replies_total{instance="a", code="UNAVAILABLE"}
        values: 0+1x60
    alert_rule_test:
      - alertname: GradfoldRefusesConnections
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: gradfoldd on a refuses connections
              description: "The number of connections has reached --max-connections."
      - alertname: GradfoldCertificateEnds
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: soon}
            exp_annotations:
              summary: "the certificate of gradfoldd on soon ends soon"
              description: "Replace the files of --tls-cert and --tls-key. The server reads them without a restart."
      - alertname: GradfoldInsecure
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "everybody can use gradfoldd on a"
              description: "The server was started with --insecure: it uses neither TLS nor tokens."
      - alertname: GradfoldRefusesClients
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "gradfoldd on a refuses clients without a valid token"
              description: "Workers have no token or a wrong one, or somebody tries tokens. The log of the server has the addresses."
      - alertname: GradfoldInternalError
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, instance: a, code: INTERNAL}
            exp_annotations:
              summary: "gradfoldd on a has an internal error"
              description: "This is a bug in gradfoldd. Save the log, restart the server, and report the bug."

  - name: a state directory without free space is reported
    interval: 10s
    input_series:
      - series: gradfoldd_state_free_bytes{instance="a"}
        values: 50+0x6 5x60
      - series: gradfoldd_state_size_bytes{instance="a"}
        values: 100x60
    alert_rule_test:
      - alertname: GradfoldStateFull
        eval_time: 1m
        exp_alerts: []
      - alertname: GradfoldStateFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: ticket, instance: a}
            exp_annotations:
              summary: "The state directory of gradfoldd on a is almost full"
              description: "When it is full, the server refuses new pushes and jobs. Remove other files from its file system, or enlarge the file system."

  - name: a deleted state directory is reported
    interval: 10s
    input_series:
      - series: gradfoldd_state_deleted{instance="a"}
        values: 0x6 1x60
    alert_rule_test:
      - alertname: GradfoldStateGone
        eval_time: 1m
        exp_alerts: []
      - alertname: GradfoldStateGone
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: page, instance: a}
            exp_annotations:
              summary: "The state directory of gradfoldd on a is deleted"
              description: "The server refuses pushes, and its jobs end with it. Export the jobs, and restart the server."

  - name: no alert fires in a healthy hour with an upgrade, fast and slow rounds, and an ended job
    interval: 10s
    input_series:
      - series: up{job="gradfoldd", instance="a"}
        values: 1x180 0x1 1x178
      - series: process_start_time_seconds{job="gradfoldd", instance="a"}
        values: 1x180 _x2 1820x178
      - series: gradfoldd_ready{instance="a"}
        values: 1x180 _x2 1x178
      - series: gradfoldd_job_workers{exported_job="fast", instance="a"}
        values: 4x360
      - series: gradfoldd_job_open_round_age_seconds{exported_job="fast", instance="a"}
        values: 0x360
      - series: gradfoldd_job_final_workers{exported_job="fast", instance="a"}
        values: 0 3 1 2 3x356
      - series: gradfoldd_job_stalled_seconds{exported_job="fast", instance="a"}
        values: 0x360
      - series: gradfoldd_job_workers{exported_job="slow", instance="a"}
        values: 4x360
      - series: gradfoldd_job_open_round_age_seconds{exported_job="slow", instance="a"}
        values: 0+10x59 0+10x59 0+10x59 0+10x59 0+10x59 0+10x59
      - series: gradfoldd_job_final_workers{exported_job="slow", instance="a"}
        values: 0x56 3x2 0x56 3x2 0x56 3x2 0x56 3x2 0x56 3x2 0x56 3x2
      - series: gradfoldd_job_stalled_seconds{exported_job="slow", instance="a"}
        values: 0x360
      - series: gradfoldd_job_workers{exported_job="ended", instance="a"}
        values: 4x360
      - series: gradfoldd_job_open_round_age_seconds{exported_job="ended", instance="a"}
        values: 0x360
      - series: gradfoldd_job_final_workers{exported_job="ended", instance="a"}
        values: 0x30 1x330
      - series: gradfoldd_job_stalled_seconds{exported_job="ended", instance="a"}
        values: 0x360
      - series: gradfoldd_job_refusals_total{exported_job="fast", code="NON_FINITE", instance="a"}
        values: _x60 0x300
      - series: gradfoldd_pushes_waiting{instance="a"}
        values: 0x60 2x6 0x293
      - series: gradfoldd_state_free_bytes{instance="a"}
        values: 90x60 20x300
      - series: gradfoldd_state_size_bytes{instance="a"}
        values: 100x360
      - series: gradfoldd_state_deleted{instance="a"}
        values: 0x360
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[1h])
        eval_time: 1h
        exp_samples: []
      - expr: count by (alertname) (count_over_time(ALERTS{alertname="GradfoldDown"}[1h]))
        eval_time: 1h
        exp_samples: # the alert was pending during the upgrade, so the first query sees the alerts
          - {labels: '{alertname="GradfoldDown"}', value: 1}
