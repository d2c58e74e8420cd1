//! Search, filters, order and page of the volume list. All of it is in the URL, so that a view can be bookmarked.

use std::cmp::Ordering;

use ashlar_client::describe::volume::{current_rates, is_served};
use ashlar_client::display::health_name;
use ashlar_proto::v1::{GetIoStatisticsResponse, Volume, VolumeHealth};

use crate::names::alias;
use crate::view::url;

pub(super) const ROWS_PER_PAGE: usize = 50;

/// Each word is compared with every volume, so further words are ignored.
const SEARCH_WORDS_MAX: usize = 16;

/// The states of the health filter, in the order of the health column: the most urgent first.
pub(super) const HEALTH_STATES: [VolumeHealth; 5] = [
    VolumeHealth::Unavailable,
    VolumeHealth::Unknown,
    VolumeHealth::Degraded,
    VolumeHealth::Resyncing,
    VolumeHealth::Healthy,
];

/// A volume and the figures that are derived for its row.
pub(super) struct Row<'a> {
    pub(super) volume: &'a Volume,
    pub(super) alias: Option<String>,
    /// Reads and writes per second. `None` if they are unknown.
    pub(super) iops: Option<f64>,
}

impl<'a> Row<'a> {
    /// `statistics` must be current.
    pub(super) fn new(volume: &'a Volume, statistics: Option<&GetIoStatisticsResponse>) -> Self {
        let iops = statistics.and_then(|statistics| iops(volume, statistics));
        Self { volume, alias: alias(volume), iops }
    }

    /// The name by which users know the volume. That of a claim or a guest's disk is generated.
    pub(super) fn title(&self) -> &str {
        self.alias.as_deref().unwrap_or(&self.volume.display_name)
    }

    fn search_text(&self) -> String {
        let volume = self.volume;
        let mut text = format!("{}/{} {} {}", volume.project, volume.display_name, volume.uid, self.title());
        text.extend(volume.spec().labels.iter().map(|(key, value)| format!(" {key}={value}")));
        text.extend(volume.host_nqns.iter().chain(&volume.connected_host_nqns).map(|nqn| format!(" {nqn}")));
        text.to_lowercase()
    }
}

fn iops(volume: &Volume, statistics: &GetIoStatisticsResponse) -> Option<f64> {
    let rates = current_rates(volume, statistics)?;
    is_served(volume).then_some(rates.read_iops + rates.write_iops)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Column {
    #[default]
    Name,
    Health,
    Project,
    Size,
    Used,
    Iops,
    Replicas,
    Primary,
}

impl Column {
    const ALL: [Self; 8] = [
        Self::Name,
        Self::Health,
        Self::Project,
        Self::Size,
        Self::Used,
        Self::Iops,
        Self::Replicas,
        Self::Primary,
    ];

    pub(super) fn key(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Health => "health",
            Self::Project => "project",
            Self::Size => "size",
            Self::Used => "used",
            Self::Iops => "iops",
            Self::Replicas => "replicas",
            Self::Primary => "primary",
        }
    }

    pub(super) fn is_numeric(self) -> bool {
        matches!(self, Self::Size | Self::Used | Self::Iops | Self::Replicas)
    }

    fn is_unknown(self, row: &Row) -> bool {
        match self {
            Self::Used => row.volume.used_bytes.is_none(),
            Self::Iops => row.iops.is_none(),
            _ => false,
        }
    }

    fn compare(self, a: &Row, b: &Row) -> Ordering {
        let urgency = |row: &Row| HEALTH_STATES.iter().position(|health| has_health(row.volume, *health));
        match self {
            Self::Name => a.title().cmp(b.title()),
            Self::Health => urgency(a).cmp(&urgency(b)),
            Self::Project => a.volume.project.cmp(&b.volume.project),
            Self::Size => a.volume.size_bytes.cmp(&b.volume.size_bytes),
            Self::Used => a.volume.used_bytes.cmp(&b.volume.used_bytes),
            Self::Iops => a.iops.unwrap_or_default().total_cmp(&b.iops.unwrap_or_default()),
            Self::Replicas => a.volume.spec().replica_count.cmp(&b.volume.spec().replica_count),
            Self::Primary => a.volume.primary_node.cmp(&b.volume.primary_node),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Direction {
    #[default]
    Ascending,
    Descending,
}

/// Written as `size` or `-size` in a URL.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sort {
    pub(super) column: Column,
    pub(super) direction: Direction,
}

impl Sort {
    fn parse(text: &str) -> Option<Self> {
        let direction = if text.starts_with('-') { Direction::Descending } else { Direction::Ascending };
        let key = text.trim_start_matches('-');
        let column = Column::ALL.into_iter().find(|column| column.key() == key)?;
        Some(Self { column, direction })
    }

    /// Returns the value for a URL, which the default order does not need.
    pub(super) fn parameter(self) -> Option<String> {
        let sign = if self.direction == Direction::Descending { "-" } else { "" };
        (self != Self::default()).then(|| format!("{sign}{}", self.column.key()))
    }

    /// Returns the order after a click on the heading of `column`. Numbers start with the largest.
    fn toggled(self, column: Column) -> Self {
        let descends =
            if self.column == column { self.direction == Direction::Ascending } else { column.is_numeric() };
        Self { column, direction: if descends { Direction::Descending } else { Direction::Ascending } }
    }

    /// Unknown values come last in both directions. The order is total, so that equal rows never swap on a refresh.
    fn compare(self, a: &Row, b: &Row) -> Ordering {
        let by_value = match self.direction {
            Direction::Ascending => self.column.compare(a, b),
            Direction::Descending => self.column.compare(b, a),
        };
        let by_presence = self.column.is_unknown(a).cmp(&self.column.is_unknown(b));
        by_presence
            .then(by_value)
            .then_with(|| a.title().cmp(b.title()))
            .then_with(|| a.volume.uid.cmp(&b.volume.uid))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Selection {
    /// Words that must all occur in the name, UID, claim, labels or hosts.
    pub(super) search: String,
    pub(super) health: Option<VolumeHealth>,
    pub(super) project: Option<String>,
    /// The name of a node that is the primary or has a replica.
    pub(super) node: Option<String>,
    pub(super) sort: Sort,
    /// Counted from 0 here, and from 1 in a URL.
    page_index: usize,
}

/// One page of the rows that match.
pub(super) struct Listing<'a> {
    pub(super) rows: Vec<Row<'a>>,
    pub(super) match_count: usize,
    pub(super) page_index: usize,
    pub(super) page_count: usize,
}

impl Selection {
    /// Ignores what it does not understand, so that an old or mistyped link still shows the list.
    pub(super) fn parse(query: &str) -> Self {
        let mut selection = Self::default();
        let parameters: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
        for (key, value) in parameters.into_iter().filter(|(_, value)| !value.is_empty()) {
            match key.as_str() {
                "q" => selection.search = value.trim().to_owned(),
                "health" => {
                    selection.health = HEALTH_STATES.into_iter().find(|health| health_name(*health) == value);
                }
                "project" => selection.project = Some(value),
                "node" => selection.node = Some(value),
                "sort" => selection.sort = Sort::parse(&value).unwrap_or_default(),
                "page" => selection.page_index = value.parse::<usize>().unwrap_or(1).saturating_sub(1),
                _ => {}
            }
        }
        selection
    }

    pub(super) fn is_filtered(&self) -> bool {
        !self.search.is_empty() || self.health.is_some() || self.project.is_some() || self.node.is_some()
    }

    pub(super) fn page_url(&self, page_index: usize) -> String {
        let sort = self.sort.parameter().unwrap_or_default();
        let page = if page_index == 0 { String::new() } else { (page_index + 1).to_string() };
        let parameters = [
            ("q", self.search.as_str()),
            ("health", self.health.map(health_name).unwrap_or_default()),
            ("project", self.project.as_deref().unwrap_or_default()),
            ("node", self.node.as_deref().unwrap_or_default()),
            ("sort", sort.as_str()),
            ("page", page.as_str()),
        ];
        url::with_query("/volumes", &parameters)
    }

    pub(super) fn search_url(search: &str) -> String {
        Self { search: search.to_owned(), ..Self::default() }.page_url(0)
    }

    pub(super) fn sort_url(&self, column: Column) -> String {
        Self { sort: self.sort.toggled(column), ..self.clone() }.page_url(0)
    }

    /// Returns the last page if the selected one no longer exists.
    pub(super) fn apply<'a>(&self, rows: impl Iterator<Item = Row<'a>>) -> Listing<'a> {
        let words =
            Vec::from_iter(self.search.split_whitespace().take(SEARCH_WORDS_MAX).map(str::to_lowercase));
        let mut rows = Vec::from_iter(rows.filter(|row| self.passes_filters(row.volume)));
        if !words.is_empty() {
            rows.retain(|row| {
                let text = row.search_text();
                words.iter().all(|word| text.contains(word))
            });
        }
        rows.sort_by(|a, b| self.sort.compare(a, b));
        let match_count = rows.len();
        let page_count = match_count.div_ceil(ROWS_PER_PAGE).max(1);
        let page_index = self.page_index.min(page_count - 1);
        let rows = rows.into_iter().skip(page_index * ROWS_PER_PAGE).take(ROWS_PER_PAGE).collect();
        Listing { rows, match_count, page_index, page_count }
    }

    fn passes_filters(&self, volume: &Volume) -> bool {
        self.health.is_none_or(|health| has_health(volume, health))
            && self.project.as_ref().is_none_or(|project| *project == volume.project)
            && self.node.as_deref().is_none_or(|node| nodes_of(volume).any(|used| used == node))
    }
}

/// Compares the names, so that a state from a later version counts as unknown.
pub(super) fn has_health(volume: &Volume, health: VolumeHealth) -> bool {
    health_name(volume.health()) == health_name(health)
}

/// Returns the names of the primary and of the nodes with a replica, with repetitions.
pub(super) fn nodes_of(volume: &Volume) -> impl Iterator<Item = &str> {
    let replicas = volume.replicas.iter().filter_map(|replica| Some(replica.pool.split_once('/')?.0));
    replicas.chain([volume.primary_node.as_str()]).filter(|node| !node.is_empty())
}
