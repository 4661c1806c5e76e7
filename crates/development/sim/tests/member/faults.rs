//! Tests disk faults other than crashes: a single failed sync, a full disk, and a read-only disk.
//!
//! After the fault, the member either stops or keeps running. Its process is then restarted without a reboot, so the
//! page cache still holds data that never reached the disk. A power cut follows only after that restart.

use super::*;

/// The operations that the disk fails.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// One sync fails, after this many successful syncs.
    Sync(u64),
    /// Writes fail once they would use more than this many additional bytes.
    Space(u64),
    /// All writes fail.
    Writes,
}

impl Fault {
    fn draw(rng: &mut Rng) -> Self {
        match rng.below_u64(10) {
            0..7 => Self::Sync(rng.below_u64(250)),
            7..9 => Self::Space(rng.below_u64(60_000)),
            _ => Self::Writes,
        }
    }

    fn begin(self, disk: &SimDisk) {
        match self {
            Self::Sync(after) => disk.fail_sync_after(after),
            Self::Space(bytes) => disk.set_capacity(Some(disk.reserved_bytes() + bytes)),
            Self::Writes => disk.set_read_only(true),
        }
    }

    fn end(disk: &SimDisk) {
        disk.fail_sync_after(u64::MAX);
        disk.set_capacity(None);
        disk.set_read_only(false);
    }
}

/// Clears the alarm that a full disk has raised.
async fn disarm_nospace_alarm(member: &MemberState) {
    let action = pb::alarm_request::AlarmAction::Deactivate;
    let alarm = pb::AlarmType::Nospace;
    let request = pb::AlarmRequest {
        action: action as i32,
        member_id: member.member_id.get(),
        alarm: alarm as i32,
    };
    // Ignore errors, because the disk may crash before the request completes.
    let _ =
        member.proposals.submit(NoCredentials, RequestKind::Alarm, &request.encode_to_vec()).await;
}

fn fault_case(seed: u64) {
    let mut rng = Rng::new(seed);
    let disk = SimDisk::new();
    let mut acked = Acknowledged::default();
    for round in 0..4 {
        let fault = Fault::draw(&mut rng);
        let loss = any_loss(&mut rng);
        let case = format!("seed {seed}, round {round}, {fault:?}, {loss:?}");
        fault.begin(&disk);
        if let Ok(parts) = start(&disk) {
            check(&parts.state, &acked, &case);
            with_member(parts, async |member, stopped| {
                write(member, stopped, &mut rng, &mut acked).await
            });
        }
        disk.restart(Loss::Process);
        Fault::end(&disk);
        let parts = start(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
        check(&parts.state, &acked, &case);
        disk.crash_after(rng.below_u64(400));
        with_member(parts, async |member, stopped| {
            disarm_nospace_alarm(&member).await;
            write(member, stopped, &mut rng, &mut acked).await;
        });
        disk.restart(loss);
        let parts = start(&disk).unwrap_or_else(|error| panic!("{case}, then a crash: {error}"));
        check(&parts.state, &acked, &case);
        restart_cleanly(&disk, parts, &case);
    }
}

#[test]
fn transient_disk_error_loses_no_acknowledged_write() {
    for seed in 0..etched_fuzz::gate_or_all(6, 12) {
        fault_case(seed);
    }
}
