//! Command output as a table, JSON or YAML.
//!
//! All output passes through [`print()`], [`redraw`] or [`note`], which escape control characters. Commands can
//! therefore include any text from the cluster.

mod layout;
mod yaml;

use std::io::{self, IsTerminal as _, Write};
use std::sync::OnceLock;

use ashlar_proto::text::escape;
use clap::ValueEnum;
use serde::Serialize;
use serde_json::Value;

use self::layout::fit_table;
pub use self::layout::wrap;
pub use self::yaml::yaml;
use crate::exit::{Exit, Failure, Outcome};

/// Table width on a terminal that does not report its own.
const DEFAULT_COLUMNS: u16 = 80;

/// The cell of an absent value. Unlike an empty one, it is a field for tools such as awk.
pub const NONE: &str = "-";

/// The control characters with which commands lay out their output.
const LAYOUT: [char; 2] = ['\n', '\t'];

/// Moves to the upper left corner and clears the terminal (ECMA-48).
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Value of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable text.
    #[default]
    Table,
    /// One JSON document.
    Json,
    /// One YAML document.
    Yaml,
}

/// Kind of output that a command produces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Human-readable text.
    Table,
    /// A structured document, which [`document`] serializes as JSON or YAML.
    Structured,
}

impl Format {
    /// Renders an API message as a document, or with `text`.
    pub fn render<M: prost::Name>(self, value: &M, text: impl FnOnce(&M) -> String) -> Outcome<String> {
        match self {
            Self::Table => Ok(text(value)),
            Self::Structured => document(&message(value)?),
        }
    }
}

/// The `--output` value of this process.
static OUTPUT_FORMAT: OnceLock<OutputFormat> = OnceLock::new();

impl OutputFormat {
    /// Sets the process-wide output format and returns the kind of output to produce.
    pub fn install(self) -> Format {
        match *OUTPUT_FORMAT.get_or_init(|| self) {
            OutputFormat::Table => Format::Table,
            OutputFormat::Json | OutputFormat::Yaml => Format::Structured,
        }
    }
}

/// A table column: its header and layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Column {
    /// Left-aligned text.
    Text(&'static str),
    /// An identifier. Never wrapped, so that it can be copied.
    Id(&'static str),
    /// A right-aligned number.
    Number(&'static str),
}

impl Column {
    fn header(self) -> &'static str {
        match self {
            Self::Text(header) | Self::Id(header) | Self::Number(header) => header,
        }
    }
}

/// The columns and rows for [`render_table`].
#[derive(Debug, Clone)]
pub struct Table {
    columns: Vec<Column>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Appends a row. Control characters are escaped, so that a line break in a cell cannot look like another row.
    pub fn add_row(&mut self, cells: impl IntoIterator<Item: ToString>) -> &mut Self {
        self.rows.push(cells.into_iter().map(|cell| escape(&cell.to_string(), &[]).into_owned()).collect());
        self
    }

    pub fn add_rows(&mut self, rows: impl IntoIterator<Item: IntoIterator<Item: ToString>>) -> &mut Self {
        for row in rows {
            self.add_row(row);
        }
        self
    }

    /// Returns whether the table has only its header.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

/// Creates a table without rows.
pub fn table(columns: &[Column]) -> Table {
    Table { columns: columns.to_vec(), rows: Vec::new() }
}

/// Returns the terminal width, or `None` if stdout is not a terminal or no format is installed, as in unit tests.
fn terminal_columns() -> Option<u16> {
    OUTPUT_FORMAT.get()?;
    // A serial console or a pseudoterminal that was never sized reports a width of 0.
    comfy_table::Table::new().width().filter(|columns| *columns > 0)
}

/// Renders `table` to fit the terminal, without trailing whitespace. In a pipe or a file, each row is one line.
pub fn render_table(table: &Table) -> String {
    // Unit tests install no format, and get the layout of a terminal.
    if OUTPUT_FORMAT.get().is_some() && !io::stdout().is_terminal() {
        return fit_table(table, usize::MAX);
    }
    fit_table(table, terminal_columns().unwrap_or(DEFAULT_COLUMNS).into())
}

/// Wraps human-readable text to the terminal width. Piped output is left unwrapped for line-based tools.
pub fn wrap_to_terminal(text: String) -> String {
    match (OUTPUT_FORMAT.get(), terminal_columns()) {
        (None | Some(OutputFormat::Table), Some(columns)) => wrap(&text, columns.into()),
        _ => text,
    }
}

/// State of stdout after a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeState {
    /// The write succeeded.
    Open,
    /// The reader closed the pipe, as with `| head`.
    Closed,
}

/// Writes to stdout. A broken pipe is not an error.
pub fn print(text: &str) -> Outcome {
    print_streaming(text).map(drop)
}

/// Like [`print()`], but reports a broken pipe so that streaming commands can stop.
pub fn print_streaming(text: &str) -> Outcome<PipeState> {
    write_stdout(&escape(text, &LAYOUT))
}

/// Like [`print_streaming`], but first clears the screen if stdout is a terminal.
pub fn redraw(text: &str) -> Outcome<PipeState> {
    let prefix = if io::stdout().is_terminal() { CLEAR } else { "" };
    write_stdout(&format!("{prefix}{}", escape(text, &LAYOUT)))
}

/// Writes a line to stderr.
pub fn note(line: &str) {
    prompt(&format!("{line}\n"));
}

/// Like [`note`], without ending the line.
pub fn prompt(text: &str) {
    // Stderr may be closed, and there is nowhere to report that.
    let _ = io::stderr().write_all(escape(text, &LAYOUT).as_bytes());
}

fn write_stdout(text: &str) -> Outcome<PipeState> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(PipeState::Open),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(PipeState::Closed),
        Err(error) => Err(Failure::new(Exit::Failed, "writing to standard output", error)),
    }
}

/// Prints a success message.
pub fn print_success(summary: &str) -> Outcome {
    match OUTPUT_FORMAT.get() {
        None | Some(OutputFormat::Table) => print(&format!("{summary}\n")),
        _ => print_document(&serde_json::json!({ "message": summary })),
    }
}

/// Prints a success message, or the updated resource if the output is structured.
pub fn print_updated(resource: &impl prost::Name, summary: &str) -> Outcome {
    match OUTPUT_FORMAT.get() {
        None | Some(OutputFormat::Table) => print_success(summary),
        _ => print_document(&message(resource)?),
    }
}

/// Converts an API message to a JSON value.
pub fn message(message: &impl prost::Name) -> Outcome<Value> {
    ashlar_proto::json(message).map_err(|error| Failure::new(Exit::Failed, "serializing the output", error))
}

/// Serializes `value` as an indented JSON or YAML document.
pub fn document(value: &impl Serialize) -> Outcome<String> {
    let failed = |error| Failure::new(Exit::Failed, "serializing the output", error);
    match OUTPUT_FORMAT.get() {
        Some(OutputFormat::Yaml) => Ok(yaml(&serde_json::to_value(value).map_err(failed)?)),
        _ => Ok(serde_json::to_string_pretty(value).map_err(failed)? + "\n"),
    }
}

/// Serializes `value` as one item of a stream: a JSON line or a YAML document.
pub fn stream_item(value: &Value) -> String {
    match OUTPUT_FORMAT.get() {
        Some(OutputFormat::Yaml) => format!("---\n{}", yaml(value)),
        _ => format!("{value}\n"),
    }
}

/// Prints `value` as a JSON or YAML document.
pub fn print_document(value: &impl Serialize) -> Outcome {
    print(&document(value)?)
}

/// Returns the cell of a flag.
pub fn yes_or_no(value: bool) -> &'static str {
    if value { "yes" } else { "no" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_stay_within_80_columns() {
        let mut wide = table(&[Column::Text("name"), Column::Number("count")]);
        wide.add_row(["nqn.2014-08.org.nvmexpress:uuid:".repeat(8), "1".to_owned()]);
        for line in render_table(&wide).lines() {
            assert!(line.chars().count() <= usize::from(DEFAULT_COLUMNS), "{line:?}");
        }
    }

    #[test]
    fn numbers_are_right_aligned() {
        let mut small = table(&[Column::Text("name"), Column::Number("count")]);
        small.add_row(["a", "7"]);
        small.add_row(["b", "12345"]);
        let text = render_table(&small);
        assert!(text.contains(" a         7\n"), "{text}");
    }
}
