//! CronJobs: one Job per scheduled time, despite leader outages and clock changes.

use model::{Kind, object};
use proto::Timestamp;
use proto::state::v1::SetStatus;
use proto::state::v1::operation::Operation as Op;
use proto::v1::{Condition, CronJob, CronJobSpec, Job, JobSpec, JobStatus, JobTemplateSpec, ObjectMeta};

use crate::incremental::Leader;
use crate::support::*;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
/// 2026-01-01T00:00:00Z.
const BEGIN: i64 = 1_767_225_600_000;

fn spec(schedule: &str) -> CronJobSpec {
    let job = job("", JobSpec::default());
    CronJobSpec {
        schedule: schedule.to_owned(),
        job_template: Some(JobTemplateSpec {
            metadata: Some(ObjectMeta {
                labels: [("app".to_owned(), "report".to_owned())].into(),
                ..ObjectMeta::default()
            }),
            spec: job.spec,
        }),
        ..CronJobSpec::default()
    }
}

fn write(leader: &mut Leader, spec: CronJobSpec) {
    let cron = CronJob {
        metadata: Some(meta("report")),
        spec: Some(spec),
        ..CronJob::default()
    };
    assert!(leader.run(vec![put(object::from(cron))]));
    run_due(leader);
}

fn leader_with_cron_job(spec: CronJobSpec) -> Leader {
    let mut leader = Leader::with_nodes(&["n1"]);
    leader.now = BEGIN + 30_000;
    write(&mut leader, spec);
    leader
}

/// Runs the leader until this time.
fn run_until(leader: &mut Leader, time: i64) {
    loop {
        let mut turns = 0..200;
        while leader.run_turn() {
            assert!(turns.next().is_some(), "the leader does not converge");
        }
        let next = leader.next_due().map(|due| due.max(leader.now + 10));
        let Some(next) = next.filter(|next| *next <= time) else {
            break;
        };
        leader.now = next;
    }
    leader.now = time;
    while leader.run_turn() {}
}

fn run_due(leader: &mut Leader) {
    run_until(leader, leader.now);
}

fn jobs(leader: &Leader) -> Vec<Job> {
    leader
        .state
        .list(Kind::Job, None, None)
        .filter_map(object::into)
        .collect()
}

/// Returns the scheduled times of the existing Jobs, in minutes since `BEGIN`.
fn job_minutes(leader: &Leader) -> Vec<i64> {
    let names = jobs(leader).into_iter().map(|job| job.metadata.unwrap().name);
    let minute = |name: String| name.strip_prefix("report-").unwrap().parse::<i64>().unwrap();
    names.map(|name| minute(name) - BEGIN / MINUTE).collect()
}

fn finish_job(leader: &mut Leader, minute: i64, how: &str) {
    let name = format!("report-{}", BEGIN / MINUTE + minute);
    let there = object::into::<Job>(get(&leader.state, "Job", &name)).unwrap();
    let ended_at = Timestamp {
        seconds: leader.now / 1000,
        nanos: 0,
    };
    let status = JobStatus {
        conditions: vec![Condition {
            r#type: how.to_owned(),
            status: "True".to_owned(),
            ..Condition::default()
        }],
        completion_time: (how == "Complete").then_some(ended_at),
        ..JobStatus::default()
    };
    let ended = Job {
        status: Some(status),
        ..there
    };
    let set = SetStatus {
        object: Some(object::from(ended)),
        ..SetStatus::default()
    };
    assert!(leader.run(vec![Op::SetStatus(Box::new(set))]));
    run_due(leader);
}

fn status(leader: &Leader) -> proto::v1::CronJobStatus {
    let cron = object::into::<CronJob>(get(&leader.state, "CronJob", "report")).unwrap();
    cron.status.unwrap()
}

#[test]
fn job_is_created_from_the_template_at_each_time() {
    let mut leader = leader_with_cron_job(spec("*/10 * * * *"));
    assert_eq!(job_minutes(&leader), [0; 0]);
    run_until(&mut leader, BEGIN + 25 * MINUTE);
    assert_eq!(job_minutes(&leader), [10, 20]);
    let job = jobs(&leader).remove(0);
    let meta = job.metadata.unwrap();
    assert_eq!(meta.labels["app"], "report");
    let at = &meta.annotations["batch.kubernetes.io/cronjob-scheduled-timestamp"];
    assert_eq!(at, "2026-01-01T00:10:00+00:00");
    assert_eq!(meta.owner_references[0].kind, "CronJob");
    assert_eq!(status(&leader).active.len(), 2);
}

#[test]
fn only_the_latest_missed_time_runs() {
    let mut leader = leader_with_cron_job(spec("0 * * * *"));
    leader.now = BEGIN + 300 * HOUR + 5 * MINUTE;
    run_due(&mut leader);
    assert_eq!(job_minutes(&leader), [300 * 60]);
    let late = CronJobSpec {
        starting_deadline_seconds: Some(60),
        ..spec("0 * * * *")
    };
    let mut leader = leader_with_cron_job(late);
    leader.now = BEGIN + 3 * HOUR + 5 * MINUTE;
    run_due(&mut leader);
    assert_eq!(job_minutes(&leader), [0; 0], "too late");
    run_until(&mut leader, BEGIN + 4 * HOUR);
    assert_eq!(job_minutes(&leader), [240]);
}

#[test]
fn times_before_a_schedule_change_are_skipped() {
    let suspended = CronJobSpec {
        suspend: true,
        ..spec("0 * * * *")
    };
    let mut leader = leader_with_cron_job(suspended);
    run_until(&mut leader, BEGIN + 150 * MINUTE);
    write(&mut leader, spec("0 * * * *"));
    assert_eq!(job_minutes(&leader), [0; 0]);
    // The last scheduled time, 01:00, was before the change.
    write(&mut leader, spec("0 1 * * *"));
    assert_eq!(job_minutes(&leader), [0; 0]);
    write(&mut leader, spec("0 * * * *"));
    run_until(&mut leader, BEGIN + 3 * HOUR);
    assert_eq!(job_minutes(&leader), [180]);
}

#[test]
fn concurrency_policy_forbids_or_replaces_a_running_job() {
    let with = |policy: &str| CronJobSpec {
        concurrency_policy: policy.to_owned(),
        ..spec("*/10 * * * *")
    };
    let mut leader = leader_with_cron_job(with("Forbid"));
    run_until(&mut leader, BEGIN + 35 * MINUTE);
    assert_eq!(job_minutes(&leader), [10]);
    finish_job(&mut leader, 10, "Complete");
    assert_eq!(job_minutes(&leader), [10, 30], "the latest that passed");
    let mut leader = leader_with_cron_job(with("Replace"));
    run_until(&mut leader, BEGIN + 10 * MINUTE);
    let pods = leader.state.list(Kind::Pod, None, None).count();
    assert_eq!((job_minutes(&leader), pods), (vec![10], 1));
    run_until(&mut leader, BEGIN + 20 * MINUTE);
    assert_eq!(job_minutes(&leader), [10], "its pod is still terminating");
    let pod = leader.state.list(Kind::Pod, None, None).next().unwrap();
    let uid = object::meta(&pod).uid.clone();
    leader.apply(&report_by_uid(leader.now, &uid, "n1", None, true));
    run_until(&mut leader, BEGIN + 20 * MINUTE + 1000);
    assert_eq!(job_minutes(&leader), [20]);
}

#[test]
fn history_limits_prune_finished_jobs() {
    let mut leader = leader_with_cron_job(CronJobSpec {
        successful_jobs_history_limit: Some(1),
        failed_jobs_history_limit: Some(0),
        ..spec("*/10 * * * *")
    });
    for (minute, how) in [(10, "Complete"), (20, "Complete"), (30, "Failed")] {
        run_until(&mut leader, BEGIN + minute * MINUTE);
        finish_job(&mut leader, minute, how);
    }
    assert_eq!(job_minutes(&leader), [20]);
    let successful = status(&leader).last_successful_time.unwrap();
    assert_eq!(successful.seconds, (BEGIN + 20 * MINUTE) / 1000);
}

#[test]
fn clock_corrections_neither_block_nor_repeat_runs() {
    let mut leader = leader_with_cron_job(spec("0 * * * *"));
    run_until(&mut leader, BEGIN + HOUR);
    // The clock is set back by an hour; the repeated time has already run.
    leader.now = BEGIN + 10 * MINUTE;
    run_until(&mut leader, BEGIN + 90 * MINUTE);
    assert_eq!(job_minutes(&leader), [60]);
    // The clock runs a month ahead and is then corrected.
    leader.now = BEGIN + 720 * HOUR;
    run_due(&mut leader);
    leader.now = BEGIN + 95 * MINUTE;
    run_until(&mut leader, BEGIN + 2 * HOUR);
    assert!(job_minutes(&leader).contains(&120), "{:?}", job_minutes(&leader));
}

#[test]
fn schedule_resumes_at_once_when_a_clock_that_ran_ahead_is_corrected() {
    let mut leader = leader_with_cron_job(CronJobSpec {
        successful_jobs_history_limit: Some(1),
        ..spec("*/10 * * * *")
    });
    leader.now = BEGIN + 2 * HOUR;
    run_due(&mut leader);
    finish_job(&mut leader, 120, "Complete");
    leader.now = BEGIN + MINUTE;
    run_until(&mut leader, BEGIN + 10 * MINUTE);
    assert_eq!(job_minutes(&leader), [10, 120]);
    finish_job(&mut leader, 10, "Complete");
    assert_eq!(
        job_minutes(&leader),
        [10],
        "the history keeps the run that came last"
    );
}

#[test]
fn nightly_job_runs_once_across_dst_changes() {
    const DAY: i64 = 24 * HOUR;
    // Berlin skips 02:00 to 03:00 on 29 March 2026, and repeats it on 25 October. The times are UTC.
    for (day, times) in [(87, [90, 60, 30]), (297, [30, 30, 90])] {
        let mut leader = Leader::with_nodes(&["n1"]);
        leader.now = BEGIN + (day - 1) * DAY;
        let nightly = CronJobSpec {
            time_zone: "Europe/Berlin".to_owned(),
            ..spec("30 2 * * *")
        };
        write(&mut leader, nightly);
        run_until(&mut leader, BEGIN + (day + 2) * DAY);
        let nights = (day - 1..)
            .zip(times)
            .map(|(day, time)| day * DAY / MINUTE + time);
        assert_eq!(job_minutes(&leader), nights.collect::<Vec<_>>());
    }
}

#[test]
fn deleted_job_is_reported_as_missing_but_a_replaced_one_is_not() {
    let mut leader = leader_with_cron_job(CronJobSpec {
        concurrency_policy: "Replace".to_owned(),
        ..spec("*/10 * * * *")
    });
    run_until(&mut leader, BEGIN + 11 * MINUTE);
    let first = jobs(&leader).remove(0).metadata.unwrap().name;
    assert!(leader.run(vec![delete("Job", &first)]));
    run_until(&mut leader, BEGIN + 31 * MINUTE);
    leader.converge();
    let events = format!("{:?}", leader.take_events());
    assert_eq!(events.matches("MissingJob").count(), 1, "{events}");
    assert!(events.contains(&format!("missing: {first}")), "{events}");
}
