//! `--watch`: refreshes a command's output periodically.

use std::time::Duration;

use ashlar_client::api::ApiArgs;
use ashlar_client::exit::Outcome;
use ashlar_client::output::{self, PipeState, wrap_to_terminal};
use ashlar_client::units::parse_duration;
use clap::Args;

/// Minimum refresh interval, to limit API load.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The `--watch` option of list and show commands.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct WatchArgs {
    /// Refresh the output at this interval (1s if no value is given)
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "1s",
        value_parser = parse_duration
    )]
    watch: Option<Duration>,
}

/// Options shared by list commands.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    pub(crate) watch: WatchArgs,
    #[command(flatten)]
    pub(crate) node: ApiArgs,
}

impl WatchArgs {
    /// Returns options equivalent to `--watch=interval`.
    pub(crate) fn every(interval: Duration) -> Self {
        Self { watch: Some(interval) }
    }

    /// Prints the output of `render`, once or, with `--watch`, until stdout is closed.
    pub(crate) fn show(&self, render: impl Fn() -> Outcome<String>) -> Outcome {
        let Some(interval) = self.watch else { return output::print(&wrap_to_terminal(render()?)) };
        loop {
            let text = wrap_to_terminal(render()?);
            if output::redraw(&text)? == PipeState::Closed {
                return Ok(());
            }
            std::thread::sleep(interval.max(INTERVAL_MIN));
        }
    }
}
