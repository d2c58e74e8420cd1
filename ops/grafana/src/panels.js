// Panel and query builders shared by all dashboards.

import common from '@grafana/grafana-foundation-sdk/common';
import dashboard from '@grafana/grafana-foundation-sdk/dashboard';
import prometheus from '@grafana/grafana-foundation-sdk/prometheus';
import stat from '@grafana/grafana-foundation-sdk/stat';
import table from '@grafana/grafana-foundation-sdk/table';
import timeseries from '@grafana/grafana-foundation-sdk/timeseries';

export const DATASOURCE = { type: 'prometheus', uid: '${datasource}' };

// The label that each dashboard variable filters on.
const LABELS = { cluster: 'cluster', node: 'instance', volume: 'volume' };

// Adds the dashboard variables as label matchers to every Ashlar metric in an expression.
function scoped(expression, variables) {
  const matchers = variables.map((name) => `${LABELS[name]}=~"$${name}"`);
  return expression.replace(/\b(ashlar_\w+|up(?=\{))(?:\{(.*?)\})?/g, (_, metric, labels) => {
    return `${metric}{${[...matchers, ...(labels ? [labels] : [])].join(', ')}}`;
  });
}

// Joins the volume name onto an expression.
export const withName = (expression) =>
  `(${expression}) * on (volume) group_left (name) max by (volume, name) (ashlar_volume_info)`;

export const UP = 'up{job="ashlar"}';

// Joins `node_name` onto an expression. The name outlasts an outage of a day; the fallback is the scrape address.
export const withNodeName = (expression) =>
  `(${expression}) * on (instance) group_left (node_name) topk by (instance) (1,` +
  ' label_join(max_over_time(ashlar_node_info[1d] @ end()), "node_name", "", "name")' +
  ` or on (instance) label_join(group by (instance) (${UP}), "node_name", "", "instance"))`;

// Selects the leader's view of a cluster-wide metric, because an isolated node sees all others as down. If no leader is
// scraped, selects the worst view.
export const clusterView = (selector, by = '') =>
  `max by (${by}) (${selector} and on (instance) ashlar_control_leader == 1` +
  ` or ${selector} unless on () ashlar_control_leader == 1)`;

// Drops a count of zero while there is no leader, since it then covers only a part of the cluster.
export const ifKnown = (count) => `${count} > 0 or ${count} and on () ashlar_control_leader_known == 1`;

// Counts the health conditions of some kinds.
export const conditions = (...kinds) =>
  ifKnown(`sum(${clusterView(`ashlar_health_conditions{kind=~"${kinds.join('|')}"}`, 'kind')})`);

// Builds a latency quantile query, grouped by the labels in `by`.
export const quantile = (fraction, histogram, labels = '', by = '') => {
  const buckets = `rate(ashlar_${histogram}_latency_seconds_bucket${labels && `{${labels}}`}[$__rate_interval])`;
  return `histogram_quantile(${fraction}, sum by (le${by && `, ${by}`}) (${buckets}))`;
};

// Selects the highest or lowest series over the whole time range. Plain `topk` selects per step, which yields many
// fragmented series.
const stableRank = (choose, extreme) => (count, expression) =>
  `((${expression}) and ${choose}(${count}, ${extreme}((${expression})[$__range:$__interval] @ end())))`;
export const top = stableRank('topk', 'max_over_time');
export const bottom = stableRank('bottomk', 'min_over_time');

const link = ([name, url]) => new dashboard.DashboardLinkBuilder(name).url(url);

// Data link from a series to its volume dashboard.
export const TO_VOLUME = ['Volume', '/d/ashlar-volume?${cluster:queryparam}&var-volume=${__field.labels.volume}'];

// `scope` lists the variables that filter the panel, if not all of the dashboard's do.
function panel(builder, { title, description, unit, queries, links = [], span, height, scope }, variables) {
  builder.title(title).description(description).unit(unit).datasource(DATASOURCE).span(span).height(height);
  const isGraph = builder instanceof timeseries.PanelBuilder;
  for (const [index, [legend, expression]] of Object.entries(queries).entries()) {
    const named = legend.includes('{{node_name}}') ? withNodeName(expression) : expression;
    const query = new prometheus.DataqueryBuilder().expr(scoped(named, scope ?? variables)).legendFormat(legend);
    query.refId(String.fromCharCode(65 + index));
    // Show exemplars that link to traces of slow writes.
    if (expression.includes('ashlar_volume_latency')) query.exemplar(true);
    builder.withTarget(
      isGraph ? query.range() : query.instant().format(builder instanceof table.PanelBuilder ? 'table' : 'time_series'),
    );
  }
  return links.length ? builder.dataLinks(links.map(link)) : builder;
}

// Time series panel. The legend starts with the highest series, or with the lowest if the query selects those.
export const graphPanel = (options) => (variables) => {
  const legend = new common.VizLegendOptionsBuilder().showLegend(true).displayMode('table').placement('bottom');
  const result = panel(new timeseries.PanelBuilder(), { span: 8, height: 8, ...options }, variables);
  const isLowWorst = Object.values(options.queries).some((expression) => expression.includes('bottomk'));
  legend.sortBy(isLowWorst ? 'Min' : 'Max').sortDesc(!isLowWorst);
  return result
    .min(0)
    .fillOpacity(10)
    .legend(legend.calcs(['last', isLowWorst ? 'min' : 'max']));
};

// Colors of counts that should be zero.
export const CRITICAL = { 0: 'green', 1: 'red' };
export const WARNING = { 0: 'green', 1: 'yellow' };

// Single-value panel. `colors` maps lower bounds to colors, and `texts` maps values to names. Grafana draws missing
// data in the color of the base threshold, which is therefore reserved for it.
export const statPanel =
  ({ colors = { 0: 'blue' }, texts, none = 'unknown', ...options }) =>
  (variables) => {
    const steps = Object.entries(colors).map(([value, color]) => ({ value: Number(value), color }));
    steps.sort((a, b) => a.value - b.value);
    const thresholds = new dashboard.ThresholdsConfigBuilder().mode('absolute');
    const result = panel(new stat.PanelBuilder(), { span: 4, height: 4, ...options }, variables);
    const names = Object.entries(texts ?? {}).map(([value, text]) => [value, { text }]);
    if (texts) result.mappings([{ type: 'value', options: Object.fromEntries(names) }]);
    return result
      .thresholds(thresholds.steps([{ value: null, color: 'orange' }, ...steps]))
      .reduceOptions(new common.ReduceDataOptionsBuilder().calcs(['lastNotNull']))
      .graphMode('none')
      .noValue(none);
  };

// Table panel. `columns` maps the fields to show to their headings.
export const tablePanel =
  ({ columns, ...options }) =>
  (variables) => {
    const result = panel(new table.PanelBuilder(), { span: 12, height: 8, ...options }, variables);
    return result
      .noValue('none reported')
      .mappings([{ type: 'special', options: { match: 'nan', result: { text: 'unknown' } } }])
      .withTransformation({ id: 'merge', options: {} })
      .withTransformation({ id: 'filterFieldsByName', options: { include: { names: Object.keys(columns) } } })
      .withTransformation({ id: 'organize', options: { renameByName: columns } });
  };

const VARIABLES = {
  cluster: ['Cluster', 'label_values(up{job="ashlar"}, cluster)'],
  node: ['Node', 'label_values(up{job="ashlar", cluster=~"$cluster"}, instance)'],
  // Displays the volume name and selects by ID.
  volume: [
    'Volume',
    'query_result(max_over_time(ashlar_volume_info{cluster=~"$cluster"}[1d]))',
    '/name="(?<text>[^"]+)|volume="(?<value>[^"]+)/g',
  ],
};

function variable(name) {
  const [label, query, regex] = VARIABLES[name];
  const result = new dashboard.QueryVariableBuilder(name).label(label).datasource(DATASOURCE).refresh(2).sort(1);
  result.query({ query, refId: name });
  if (regex) result.regex(regex);
  // Selecting several clusters or volumes would let a healthy one hide one without data.
  return name !== 'node' ? result : result.multi(true).includeAll(true).allValue('.*').current(ALL);
}

const ALL = { selected: true, text: ['All'], value: ['$__all'] };

// Builds a dashboard from rows of panels, all filtered by `variables`.
export function board(name, title, description, variables, rows) {
  const result = new dashboard.DashboardBuilder(`Ashlar / ${title}`)
    .uid(`ashlar-${name}`)
    .description(description)
    .tags(['ashlar'])
    .time({ from: 'now-3h', to: 'now' })
    .refresh('30s')
    .tooltip(1)
    .readonly()
    .link(link(['Ashlar', '']).type('dashboards').tags(['ashlar']).asDropdown(true).includeVars(true).keepTime(true))
    .withVariable(new dashboard.DatasourceVariableBuilder('datasource').label('Data source').type('prometheus'));
  for (const item of variables) result.withVariable(variable(item));
  for (const [row, panels] of Object.entries(rows)) {
    result.withRow(new dashboard.RowBuilder(row));
    for (const createPanel of panels) result.withPanel(createPanel(variables));
  }
  const json = JSON.parse(JSON.stringify(result.build()));
  // Remove SDK defaults that apply only to other variable types or to older table panels.
  for (const item of json.templating.list) for (const key of ['auto', 'auto_min', 'auto_count']) delete item[key];
  json.panels.forEach((item, index) => {
    item.id = index + 1;
    if (item.type === 'table') delete item.options.footer;
  });
  return json;
}
