//! `ashlar device check`: read-only consistency check of a device.

use std::path::PathBuf;

use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Format};
use ashlar_reactor::world::ReactorWorld;
use ashlar_store::device::{CheckReport, Depth, Severity, check};
use clap::Args;
use serde::Serialize;

use super::offline::{open_failure, with_disk};
use super::summary::DeviceSummary;

/// Options of `ashlar device check`.
#[derive(Debug, Clone, Args)]
pub(crate) struct CheckArgs {
    /// Path of the block device or file
    path: PathBuf,
    /// Also verify the checksums of all allocated data blocks
    #[arg(long)]
    data: bool,
}

/// One finding, for structured output.
#[derive(Debug, Clone, Serialize)]
struct FindingRecord {
    severity: String,
    structure: String,
    block: Option<u64>,
    message: String,
}

/// Result of a check, for display.
#[derive(Debug, Clone, Serialize)]
struct CheckSummary {
    #[serde(flatten)]
    summary: DeviceSummary,
    journal_blocks: u64,
    extents_checked: u64,
    checksum_pages: u64,
    data_blocks: u64,
    errors: usize,
    warnings: usize,
    findings: Vec<FindingRecord>,
}

impl CheckSummary {
    fn from_report(report: &CheckReport, summary: DeviceSummary) -> Self {
        let count = |severity| report.findings.iter().filter(|finding| finding.severity == severity).count();
        let findings = report.findings.iter().map(|finding| FindingRecord {
            severity: finding.severity.to_string(),
            structure: finding.component.to_string(),
            block: finding.address,
            message: finding.message.clone(),
        });
        Self {
            summary,
            journal_blocks: report.counts.journal_blocks,
            extents_checked: report.counts.extents,
            checksum_pages: report.counts.checksum_pages,
            data_blocks: report.counts.data_blocks,
            errors: count(Severity::Error),
            warnings: count(Severity::Warning),
            findings: findings.collect(),
        }
    }

    fn render(&self, report: &CheckReport) -> String {
        let mut text: String = report.findings.iter().map(|finding| format!("{finding}\n")).collect();
        text += &format!(
            "device {}: {} errors, {} warnings; verified {} journal blocks, {} extents, {} checksum pages \
             and {} data blocks\n",
            self.summary.device,
            self.errors,
            self.warnings,
            self.journal_blocks,
            self.extents_checked,
            self.checksum_pages,
            self.data_blocks,
        );
        text
    }
}

/// Runs `ashlar device check`.
pub(crate) fn run(args: &CheckArgs, format: Format) -> Outcome {
    let action = format!("checking {}", args.path.display());
    let depth = if args.data { Depth::Data } else { Depth::Metadata };
    let open_action = action.clone();
    let (report, summary) = with_disk(&args.path, "checking", move |disk| async move {
        let report = check(&ReactorWorld, &disk, depth, |_| {})
            .await
            .map_err(|error| open_failure(&open_action, &error))?;
        let summary = DeviceSummary::read(&disk, &report.device.superblock).await;
        Ok((report, summary))
    })?;
    let result = CheckSummary::from_report(&report, summary);
    match format {
        Format::Table => output::print(&result.render(&report))?,
        Format::Structured => output::print_document(&result)?,
    }
    match result.errors {
        0 => Ok(()),
        errors => Err(Failure::new(Exit::Failed, action, format!("{errors} errors found"))
            .hint("the affected data must be recovered from another replica")),
    }
}
