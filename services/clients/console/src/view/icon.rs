//! Line icons on a grid of 16 by 16 units. They are decorative: a text always accompanies them.

use maud::{Output, ToHtml, html};

#[derive(Debug, Clone, Copy)]
pub(super) enum Icon {
    Overview,
    Volume,
    Node,
    Backup,
    Activity,
    Bell,
    Check,
    Warning,
    Critical,
    Info,
    Neutral,
    Unknown,
    Lock,
    Copy,
    Theme,
    LogOut,
    Empty,
}

impl Icon {
    fn path(self) -> &'static str {
        match self {
            Self::Overview => "M2 2h5v6H2zM9.5 2H14v3.5H9.5zM9.5 8H14v6H9.5zM2 10.5h5V14H2z",
            Self::Volume => {
                "M2.5 4a5.5 2.2 0 1 0 11 0a5.5 2.2 0 1 0-11 0v8a5.5 2.2 0 0 0 11 0V4M2.5 8a5.5 2.2 0 0 0 11 0"
            }
            Self::Node => "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h.5M4.5 11.25h.5",
            Self::Backup => {
                "M8 1.5l5.5 2V8c0 3-2.3 5.3-5.5 6.5C4.8 13.3 2.5 11 2.5 8V3.5zM5.8 8l1.6 1.5 2.8-3"
            }
            Self::Activity => "M1.5 8h3l2-5.5 3 11 2-5.5h3",
            Self::Bell => "M2.5 11.5L4 9.5V6a4 4 0 0 1 8 0v3.5l1.5 2zM6.5 14h3",
            Self::Check => "M1.5 8a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M5.3 8.2l1.9 1.9 3.5-4",
            Self::Warning => "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
            Self::Critical => "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM6 6l4 4M10 6l-4 4",
            Self::Info => "M1.5 8a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M8 7.5V11M8 5v.01",
            Self::Neutral => "M1.5 8a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M5.5 8h5",
            Self::Unknown => {
                "M1.5 8a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M6.2 6.3a1.8 1.8 0 1 1 2.6 1.6Q8 8.3 8 9M8 11.3v.01"
            }
            Self::Lock => "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2",
            Self::Copy => "M5.5 5.5H14V14H5.5zM3 10.5H2V2h8.5v1",
            Self::Theme => "M13.8 9.6A6 6 0 1 1 6.4 2.2a5.2 5.2 0 0 0 7.4 7.4z",
            Self::LogOut => "M6 2H2.5v12H6M10.5 4.5L14 8l-3.5 3.5M14 8H6",
            Self::Empty => "M1.5 9l2.2-6h8.6l2.2 6v4h-13zM1.5 9h3.7l1 1.8h3.6l1-1.8h3.7",
        }
    }
}

impl ToHtml for Icon {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { svg.icon viewBox="0 0 16 16" aria-hidden="true" { path d=(self.path()) {} } });
    }
}
