//! Detects the Enter key without stopping a console that runs as a background job.

use std::io::{IsTerminal as _, stdin};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use tokio::sync::mpsc;

/// How long a background job waits before it checks again whether the input is meant for it.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether standard input is a terminal that this process can read without receiving SIGTTIN.
pub(super) fn is_foreground() -> bool {
    stdin().is_terminal() && std::fs::read_to_string("/proc/self/stat").is_ok_and(|stat| owns_terminal(&stat))
}

/// Compares the fields `pgrp` and `tpgid`, which follow the program's name (proc_pid_stat(5)).
fn owns_terminal(stat: &str) -> bool {
    let Some((_, fields)) = stat.rsplit_once(") ") else { return false };
    let fields: Vec<&str> = fields.split(' ').collect();
    matches!(fields[..], [_, _, group, _, _, foreground_group, ..] if group == foreground_group)
}

/// Returns a channel with one message for each line that is typed. It is closed if there is no terminal.
pub(super) fn enter_key() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    if stdin().is_terminal() {
        std::thread::spawn(move || while wait_for_line() && sender.blocking_send(()).is_ok() {});
    }
    receiver
}

/// Returns false at the end of the input.
fn wait_for_line() -> bool {
    let input = stdin();
    loop {
        match poll(&mut [PollFd::new(&input, PollFlags::IN)], None) {
            Ok(_) if is_foreground() => {
                return input.read_line(&mut String::new()).is_ok_and(|bytes| bytes > 0);
            }
            Ok(_) => std::thread::sleep(BACKGROUND_INTERVAL),
            Err(Errno::INTR) => {}
            Err(_) => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_job_does_not_own_the_terminal() {
        assert!(owns_terminal("70 (a) b) S 60 70 60 34816 70 4194304"));
        assert!(!owns_terminal("70 (ashlar) S 60 70 60 34816 60 4194304"));
    }
}
