# For `promtool test rules`. The cluster "fine" is healthy, and has the same names of members as the others.
rule_files: [alerts.yml]
tests:
  - interval: 15s
    input_series:
      - {series: 'up{job="understudy", cluster="fine", instance="f"}', values: 1x40}
      - {series: 'understudy_writable{cluster="fine", instance="f"}', values: 1x40}
      - {series: 'understudy_recent_elections{cluster="fine", instance="f"}', values: 1x40}
      - {series: 'understudy_role{cluster="fine", instance="f", role="primary"}', values: 1x40}
      - {series: 'understudy_sync_standbys{cluster="fine", instance="f"}', values: 2x40}
      - {series: 'understudy_member_state{cluster="fine", instance="f", member="b", state="unreachable"}', values: 0x40}
      - {series: 'understudy_member_state{cluster="fine", instance="g", member="b", state="unreachable"}', values: 0x40}

      - {series: 'up{job="understudy", cluster="gone", instance="x"}', values: 0x40}
      - {series: 'up{job="understudy", cluster="gone", instance="y"}', values: 1x40}
      - {series: 'understudy_writable{cluster="gone", instance="y"}', values: 0x40}
      - {series: 'understudy_recovery_failing{cluster="gone", instance="y"}', values: 0x40}

      - {series: 'up{job="understudy", cluster="follower", instance="w"}', values: 1x40}
      - {series: 'understudy_writable{cluster="follower", instance="w"}', values: 0x40}
      - {series: 'understudy_recovery_failing{cluster="follower", instance="w"}', values: 0x40}

      - {series: 'up{job="understudy", cluster="sick", instance="s"}', values: 1x40}
      - {series: 'understudy_writable{cluster="sick", instance="s"}', values: 0x40}
      - {series: 'understudy_recent_elections{cluster="sick", instance="s"}', values: 15x40}
      - {series: 'understudy_role{cluster="sick", instance="s", role="primary"}', values: 1x40}
      - {series: 'understudy_sync_standbys{cluster="sick", instance="s"}', values: 0x40}
      - {series: 'understudy_member_state{cluster="sick", instance="s", member="b", state="unreachable"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples:
          - {labels: '{alertname="UnderstudyNoWrites", cluster="gone"}', value: 1}
          - {labels: '{alertname="UnderstudyNodeDown", cluster="gone"}', value: 1}
          - {labels: '{alertname="UnderstudyNoWrites", cluster="sick"}', value: 1}
          - {labels: '{alertname="UnderstudyFrequentElections", cluster="sick"}', value: 1}
          - {labels: '{alertname="UnderstudyMemberOut", cluster="sick"}', value: 1}
          - {labels: '{alertname="UnderstudyNoSyncStandby", cluster="sick"}', value: 1}
  - promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{alertname="UnderstudyNoWrites"}', value: 1}]
  - interval: 1m
    input_series:
      - {series: 'understudy_role{cluster="named", instance="a", role="primary"}', values: 1x10}
      - {series: 'understudy_sync_standbys{cluster="named", instance="a"}', values: 0x10}
      - {series: 'understudy_member_non_voter{cluster="named", instance="a", member="a"}', values: 0x10}
      - {series: 'understudy_member_non_voter{cluster="named", instance="a", member="b"}', values: 1x10}
      - {series: 'understudy_member_sync_state{cluster="named", instance="a", member="b", sync_state="potential"}', values: 1x10}

      - {series: 'understudy_role{cluster="unnamed", instance="a", role="primary"}', values: 1x10}
      - {series: 'understudy_sync_standbys{cluster="unnamed", instance="a"}', values: 0x10}
      - {series: 'understudy_member_non_voter{cluster="unnamed", instance="a", member="a"}', values: 0x10}
      - {series: 'understudy_member_non_voter{cluster="unnamed", instance="a", member="b"}', values: 1x10}
      - {series: 'understudy_member_sync_state{cluster="unnamed", instance="a", member="b", sync_state="potential"}', values: 0x10}
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="UnderstudyNoSyncStandby", alertstate="firing"})
        eval_time: 9m
        exp_samples: [{labels: '{cluster="named"}', value: 1}]
