//! Runs each submission of a form once, and to its end.
//!
//! On a double click, a browser abandons its first request and sends the same one again. The first must not stop
//! between two calls, and the second must report the result of the first instead of "already exists".

use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::action::Done;
use super::problem::Problem;
use super::values::Values;

/// Bounds the memory and the number of tasks. People do not submit as many forms within [`REPEAT_WINDOW`].
const SUBMISSIONS_MAX: usize = 256;

/// The same for one user, who must not be able to keep the others from making changes.
const USER_SUBMISSIONS_MAX: usize = 16;

/// How long after a submission an identical one counts as an accident. The result soon becomes misleading.
const REPEAT_WINDOW: Duration = Duration::from_secs(10);

type Outcome = Result<Done, Problem>;

#[derive(PartialEq, Eq)]
pub(super) struct Submission {
    pub(super) user: String,
    pub(super) path: String,
    /// They include the session's CSRF token and the time at which the form was rendered.
    pub(super) values: Values,
}

struct Entry {
    submission: Submission,
    received: SystemTime,
    task: tokio::task::AbortHandle,
    outcome: Shared<BoxFuture<'static, Outcome>>,
}

#[derive(Default)]
pub(super) struct Submissions {
    entries: Mutex<Vec<Entry>>,
}

impl Submissions {
    /// Runs `work` in a task of its own, unless the same submission is running or has just run.
    pub(super) async fn run_once(
        &self,
        submission: Submission,
        now: SystemTime,
        work: impl Future<Output = Outcome> + Send + 'static,
    ) -> Outcome {
        self.find_or_start(submission, now, work.boxed())?.await
    }

    fn find_or_start(
        &self,
        submission: Submission,
        now: SystemTime,
        work: BoxFuture<'static, Outcome>,
    ) -> Result<Shared<BoxFuture<'static, Outcome>>, Problem> {
        let mut entries = self.entries.lock();
        entries.retain(|entry| !entry.task.is_finished() || now < entry.received + REPEAT_WINDOW);
        if let Some(entry) = entries.iter().find(|entry| entry.submission == submission) {
            return Ok(entry.outcome.clone());
        }
        if !make_room(&mut entries, &submission.user) {
            return Err(Problem::Refused("The console has too many requests; try again shortly".to_owned()));
        }
        let handle = tokio::spawn(work);
        let task = handle.abort_handle();
        let outcome = handle
            .map(|joined| joined.unwrap_or_else(|error| Err(Problem::OutcomeUnknown(error.to_string()))))
            .boxed()
            .shared();
        entries.push(Entry { submission, received: now, task, outcome: outcome.clone() });
        Ok(outcome)
    }
}

/// Returns whether `user` can add an entry. At a limit, it replaces that user's oldest finished one.
fn make_room(entries: &mut Vec<Entry>, user: &str) -> bool {
    let is_own = |entry: &Entry| entry.submission.user == user;
    let own_count = entries.iter().filter(|entry| is_own(entry)).count();
    if own_count < USER_SUBMISSIONS_MAX && entries.len() < SUBMISSIONS_MAX {
        return true;
    }
    let Some(index) = entries.iter().position(|entry| is_own(entry) && entry.task.is_finished()) else {
        return false;
    };
    entries.remove(index);
    true
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::sync::oneshot;

    use super::*;

    const START: SystemTime = SystemTime::UNIX_EPOCH;

    fn submission(name: &str) -> Submission {
        Submission { user: String::new(), path: String::new(), values: Values::of(&[("name", name)]) }
    }

    fn done(message: &str) -> Outcome {
        Ok(Done::new(String::new(), message.to_owned()))
    }

    #[tokio::test]
    async fn abandoned_submission_finishes_and_answers_its_repetition() {
        let submissions = Submissions::default();
        let (finish, finished) = oneshot::channel();
        let work = async { finished.await.expect("receive the outcome") };
        assert_eq!(submissions.run_once(submission("a"), START, work).now_or_never(), None);
        finish.send(done("first")).expect("work is still running");
        assert_eq!(submissions.run_once(submission("a"), START, ready(done("second"))).await, done("first"));
        assert_eq!(submissions.run_once(submission("b"), START, ready(done("other"))).await, done("other"));
        let later = START + REPEAT_WINDOW;
        assert_eq!(submissions.run_once(submission("a"), later, ready(done("third"))).await, done("third"));
    }

    #[tokio::test]
    async fn one_user_cannot_block_the_others() {
        let submissions = Submissions::default();
        for index in 0..SUBMISSIONS_MAX {
            let finished =
                submissions.run_once(submission(&format!("quick-{index}")), START, ready(done("")));
            assert_eq!(finished.await, done(""));
        }
        let start = |index: usize| {
            submissions.run_once(submission(&index.to_string()), START, pending()).now_or_never()
        };
        assert_eq!(
            (0..SUBMISSIONS_MAX).filter(|index| start(*index).is_none()).count(),
            USER_SUBMISSIONS_MAX
        );
        let other = Submission { user: "other".to_owned(), ..submission("a") };
        assert_eq!(submissions.run_once(other, START, ready(done("other"))).await, done("other"));
    }

    #[tokio::test]
    async fn running_submissions_are_limited() {
        let submissions = Submissions::default();
        let start = |index: usize| {
            let submission = Submission { user: index.to_string(), ..submission("a") };
            submissions.run_once(submission, START, pending()).now_or_never()
        };
        assert!((0..SUBMISSIONS_MAX).all(|index| start(index).is_none()));
        assert!(matches!(start(SUBMISSIONS_MAX), Some(Err(Problem::Refused(_)))));
    }
}
