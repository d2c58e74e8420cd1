//! Divides the time of the management thread among the callers that want it (CONTROL C77).
//!
//! The runtime polls tasks in the order in which they were woken. A caller with a hundred expensive calls would get a
//! hundred polls for each one of another caller, whose call needs dozens. So a handler needs its caller's only permit
//! for each poll, and the others wait outside the runtime's queue. A handler that waits for something holds no permit.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use ashlar_workflows::scope::Scope;
use tokio::sync::Notify;

use super::project_slots::Shares;

static PROJECTS: Shares = Shares::new(1);

/// For credentials that are not limited to a project.
static CREDENTIALS: Shares = Shares::new(1);

/// Remembers that a handler was woken, also while its task waits for something else.
#[derive(Default)]
struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Runs `handler`, and polls it only when no other handler of the same project or credential is scheduled.
pub(super) async fn run<F: Future>(credential: &str, scope: &Scope, handler: F) -> F::Output {
    let share = match scope {
        Scope::Limited(project) => PROJECTS.of(project),
        _ => CREDENTIALS.of(credential),
    };
    let wakeup = Arc::new(Wakeup::default());
    let waker = Waker::from(Arc::clone(&wakeup));
    let mut handler = pin!(handler);
    loop {
        let permit = share.acquire().await;
        let poll = handler.as_mut().poll(&mut Context::from_waker(&waker));
        // Lets the runtime run all other tasks and poll its sockets before this caller's next handler.
        tokio::task::yield_now().await;
        drop(permit);
        match poll {
            Poll::Ready(output) => return output,
            Poll::Pending => wakeup.0.notified().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::task::JoinSet;

    use super::*;

    const FLOOD_CALLS: usize = 100;

    /// A handler that is ready after `polls` polls, and counts them.
    async fn busy(mut polls: usize, count: &AtomicUsize) {
        poll_fn(|context| {
            count.fetch_add(1, Ordering::Relaxed);
            polls -= 1;
            context.waker().wake_by_ref();
            if polls == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    #[tokio::test]
    async fn flood_of_one_project_gets_no_more_polls_than_one_call_of_another() {
        const POLLS: usize = 20;
        static FLOOD_POLLS: AtomicUsize = AtomicUsize::new(0);
        let mut calls = JoinSet::new();
        for number in 0..FLOOD_CALLS {
            calls.spawn(async move {
                let lab = Scope::Limited("lab".to_owned());
                run(&format!("lab{number}"), &lab, busy(usize::MAX, &FLOOD_POLLS)).await;
            });
        }
        calls.spawn(async {
            run("shop0", &Scope::Limited("shop".to_owned()), busy(POLLS, &AtomicUsize::new(0))).await;
        });
        calls.join_next().await.expect("a call ends").expect("the call does not panic");
        let flood_polls = FLOOD_POLLS.load(Ordering::Relaxed);
        assert!((POLLS / 2..=2 * POLLS).contains(&flood_polls), "{flood_polls}");
    }

    #[tokio::test]
    async fn waiting_handler_does_not_hold_up_its_caller() {
        tokio::select! {
            biased;
            () = run("waiting", &Scope::Cluster, pending()) => unreachable!("the handler never ends"),
            () = run("waiting", &Scope::Cluster, tokio::task::yield_now()) => {}
        }
    }
}
