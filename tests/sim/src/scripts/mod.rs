//! Scripted runs. A script drives a cluster with one volume into a specific situation, whatever the seed, which only
//! varies the timing. Afterwards all faults are cleared, and the final checks of a random run apply.

mod backup_damage;
mod backups;
mod capacity;
mod clone_spread;
mod cores;
mod damaged_drives;
mod deletions;
mod devices;
mod drive_changes;
mod encryption;
mod failover;
mod family_moves;
mod flapping;
mod flush;
mod gray;
mod halt;
mod health;
mod holders;
mod import;
mod incidents;
mod integrity;
mod locality;
mod maintenance;
mod moves;
mod operations;
mod outage;
mod overwrites;
mod paths;
mod qos;
mod recovery;
mod refused_writes;
mod remedies;
mod removals;
mod reservations;
mod restored_node;
mod resync;
mod reverts;
mod rollback;
mod setup;
mod slow_syncs;
mod snapshot_space;
mod snapshot_steps;
mod snapshots;
mod steps;
mod two_networks;
mod unwritten;
mod write_loss;

use std::time::Duration;

use ashlar_sim::scenario::Scenario;
use ashlar_sim::{RunError, Simulation};
use ashlar_volume::task::until;
use futures_util::future::LocalBoxFuture;

use self::setup::{
    BUSY_FAMILY, BUSY_PAIR, BUSY_TRIPLE, DURABLE_PAIR, FAMILY, FIVE_NODES, MANY_CORES, MIRROR, ONE_DRIVE,
    ONE_LANE, ONE_SHARD, PAIR, SIX_SEGMENTS, SPARE_POOL, SPARSE, SPREAD, Setup, TIMED, TWO_CORES, TWO_DRIVES,
    VOLATILE_TRIPLE,
};
use crate::harness::{self, Cache, Harness};
use crate::host;
use crate::rpc::timeout;

/// Virtual time after which a script counts as hung. A long script has twice as much.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum interval between background requests.
const WORKLOAD_INTERVAL_MS: u64 = 200;

macro_rules! scripts {
    ($($module:ident::$name:ident: $setup:expr,)+) => {
        /// All scripts.
        pub static SCRIPTS: &[Script] = &[$(Script {
            name: stringify!($name),
            setup: $setup,
            body: |harness| Box::pin($module::$name(harness)),
        }),+];
    };
}

scripts! {
    failover::late_writes: BUSY_TRIPLE,
    failover::stale_replica_returns_first: BUSY_PAIR,
    failover::repeated_power_loss: BUSY_TRIPLE,
    failover::partial_write_and_two_failovers: FIVE_NODES,
    failover::crash_during_takeover: FIVE_NODES,
    failover::unflushed_writes: Setup { cache: Cache::Volatile, ..PAIR },
    failover::isolated_primary: DURABLE_PAIR,
    failover::superseded_primary_writes: DURABLE_PAIR,
    failover::late_command: PAIR,
    failover::idle_primary_notices_restart_of_last_replica: SPREAD,
    failover::idle_primary_notices_reopening_of_last_replica: SPREAD,
    // A flush covers a whole drive, so each shard needs its own.
    flush::power_loss_after_flush:
        Setup { nodes: &[TWO_DRIVES; 3], lanes: Some(1), cache: Cache::Volatile, ..TWO_CORES },
    flush::power_loss_with_write_through: Setup { cache: Cache::Volatile, ..PAIR },
    flush::superseded_primary_flushes: PAIR,
    flush::power_loss_before_shutdown: Setup { cache: Cache::Volatile, ..PAIR },
    flush::power_loss_during_shutdown: Setup { cache: Cache::Volatile, ..PAIR },
    flush::shutdown_records_the_withdrawal: PAIR,
    write_loss::only_drive_is_reset: Setup { cache: Cache::Volatile, replicas: 1, ..PAIR },
    write_loss::flush_finds_the_reset: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    write_loss::restart_follows_the_reset: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    write_loss::refused_writes_lose_nothing: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    write_loss::mirror_drive_is_reset: Setup { cache: Cache::Volatile, ..PAIR },
    write_loss::attachment_outlives_the_nodes: Setup { cache: Cache::Volatile, ..PAIR },
    write_loss::host_reboots_with_the_nodes: Setup { cache: Cache::Volatile, ..PAIR },
    write_loss::manual_host_outlives_the_nodes: Setup { cache: Cache::Volatile, ..PAIR },
    write_loss::unrecorded_host_loses_nothing: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    write_loss::drive_returns_with_a_cache: Setup { cache: Cache::Durable, ..ONE_SHARD },
    write_loss::cache_history_is_forgotten: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    write_loss::recovery_is_reported: PAIR,
    write_loss::graceful_stop_loses_nothing: VOLATILE_TRIPLE,
    write_loss::graceful_stop_waits_for_no_kept_cache: Setup { cache: Cache::Volatile, ..PAIR },
    write_loss::write_through_volume_waits_for_nobody: VOLATILE_TRIPLE,
    outage::node_stays_down: Setup { extents: 6, ..VOLATILE_TRIPLE },
    outage::drive_stays_dead: Setup { slabs: FAMILY.slabs, ..VOLATILE_TRIPLE },
    outage::kept_cache_is_served_at_once: VOLATILE_TRIPLE,
    outage::full_pools_lose_their_caches: VOLATILE_TRIPLE,
    outage::durable_replicas_are_served_at_once: Setup { replicas: 3, ..DURABLE_PAIR },
    outage::wait_survives_leader_changes: Setup { nodes: FIVE_NODES.nodes, ..VOLATILE_TRIPLE },
    outage::operator_ends_unlimited_wait: VOLATILE_TRIPLE,
    outage::stale_replica_replaces_dead_drive: PAIR,
    overwrites::hot_blocks_survive_on_one_replica: PAIR,
    overwrites::first_replica_restarts_twice: PAIR,
    overwrites::crash_counts_no_corruption: PAIR,
    restored_node::restored_node_waits_for_the_other_replica: PAIR,
    restored_node::restored_node_is_resynced: Setup { nodes: &[ONE_DRIVE; 4], ..PAIR },
    restored_node::restored_node_frees_deleted_volumes: PAIR,
    restored_node::restored_quorum_does_not_overwrite_the_newer_replica: DURABLE_PAIR,
    restored_node::restored_only_replica_stops_the_volume: Setup { replicas: 1, ..PAIR },
    restored_node::restored_voter_is_repaired: PAIR,
    restored_node::restored_drives_of_a_reinstalled_node_are_recognized: Setup { replicas: 1, ..PAIR },
    restored_node::current_drives_return_after_an_image: Setup { replicas: 1, ..PAIR },
    restored_node::snapshots_that_an_image_lacks_are_deleted: Setup { replicas: 1, ..FAMILY },
    restored_node::stale_image_keeps_its_snapshots: Setup { nodes: &[ONE_DRIVE; 5], ..FAMILY },
    restored_node::stale_replica_that_is_newer_than_the_image_is_kept: DURABLE_PAIR,
    restored_node::image_that_is_newer_than_the_stale_replica_is_kept: DURABLE_PAIR,
    restored_node::image_from_before_the_other_nodes_is_recognized: Setup { nodes: &[ONE_DRIVE], replicas: 1, ..PAIR },
    restored_node::imported_image_is_recognized: Setup { replicas: 1, ..PAIR },
    restored_node::resumed_node_notices_its_rollback: Setup { replicas: 1, ..PAIR },
    rollback::older_drive_heals_when_replica_returns: PAIR,
    rollback::older_drive_heals_snapshots_and_clones: Setup { cache: Cache::Durable, ..FAMILY },
    rollback::damaged_replica_degrades_the_volume: Setup { replicas: 1, ..PAIR },
    rollback::damaged_replica_of_unwritten_segment_is_repaired: SPARSE,
    rollback::late_rollback_stops_the_volume: PAIR,
    rollback::late_rollback_stops_clones: Setup { cache: Cache::Durable, ..FAMILY },
    gray::slow_drive: BUSY_TRIPLE,
    gray::all_drives_slow: BUSY_PAIR,
    gray::idle_volume_keeps_slow_replica: PAIR,
    gray::mirror_keeps_mildly_slow_replica: DURABLE_PAIR,
    gray::slow_reader_stays_in_sync: PAIR,
    gray::drive_with_progress_is_not_detached: DURABLE_PAIR,
    gray::last_good_drive_slows_down: PAIR,
    gray::starved_leader: Setup { replicas: 3, ..PAIR },
    gray::starved_leader_waits_longer: Setup { replicas: 3, ..PAIR },
    gray::lossy_interface: BUSY_TRIPLE,
    gray::lossy_link: BUSY_PAIR,
    gray::all_links_lossy: BUSY_TRIPLE,
    gray::primary_drops_large_packets: Setup { replicas: 3, ..PAIR },
    gray::primary_receives_no_large_packets: PAIR,
    gray::replica_drops_large_packets: Setup { replicas: 3, ..PAIR },
    gray::refusal_needs_no_link_check: Setup { replicas: 3, ..DURABLE_PAIR },
    gray::full_state_disk: BUSY_TRIPLE,
    slow_syncs::slow_state_disks_move_nothing: Setup { replicas: 3, ..DURABLE_PAIR },
    slow_syncs::failover_with_slow_state_disks: Setup { replicas: 3, ..DURABLE_PAIR },
    slow_syncs::leader_with_hung_disk_is_replaced: Setup { replicas: 3, ..DURABLE_PAIR },
    two_networks::first_network_fails: Setup { replicas: 3, ..DURABLE_PAIR },
    two_networks::write_arrives_on_abandoned_network: DURABLE_PAIR,
    two_networks::slow_reconnect_causes_no_failover: DURABLE_PAIR,
    two_networks::start_without_first_network: DURABLE_PAIR,
    resync::crash_during_resync: FIVE_NODES,
    resync::flapping_replica: BUSY_TRIPLE,
    resync::late_addition: PAIR,
    resync::source_dies_after_addition: TWO_CORES,
    resync::source_fails_before_addition: DURABLE_PAIR,
    resync::restart_with_fewer_cores: TWO_CORES,
    resync::killed_secondary: Setup { replicas: 3, nodes: PAIR.nodes, ..TIMED },
    devices::one_lane_fails_to_open: TWO_CORES,
    devices::drive_fails_during_startup: TWO_CORES,
    devices::drive_fails_during_resync: Setup { nodes: &[&["a", "b"]], ..PAIR },
    devices::drive_returns_after_a_partial_rebuild:
        Setup { cache: Cache::Volatile, rebuild_after_s: Some(5), ..MIRROR },
    devices::corrupt_drive_is_replaced: TWO_CORES,
    devices::failing_drive_is_evacuated: PAIR,
    devices::worn_drives_stay: PAIR,
    devices::drives_that_fail_together_stay: PAIR,
    drive_changes::cache_is_turned_on: Setup { replicas: 3, ..DURABLE_PAIR },
    drive_changes::cache_mode_flaps: Setup { cache: Cache::Durable, ..BUSY_PAIR },
    drive_changes::cache_is_off_after_outage: VOLATILE_TRIPLE,
    drive_changes::enlarged_drive_is_filled: Setup { shards: 16, shard_extents: 8, ..ONE_SHARD },
    drive_changes::full_pool_turns_out_to_tear: Setup { shards: 16, shard_extents: 8, ..ONE_SHARD },
    drive_changes::power_fails_during_growth: BUSY_PAIR,
    drive_changes::failed_growth_is_reported: PAIR,
    drive_changes::drive_shrinks: PAIR,
    refused_writes::unwritable_block_moves_to_new_drive: Setup { lanes: Some(1), ..ONE_SHARD },
    refused_writes::unwritable_block_is_read_from_mirror: MIRROR,
    refused_writes::unwritable_metadata_costs_nothing: Setup { lanes: Some(1), ..ONE_SHARD },
    refused_writes::unwritable_superblock_or_catalog_is_reported: ONE_SHARD,
    refused_writes::read_only_drive_is_replaced: Setup { slabs: FAMILY.slabs, ..ONE_SHARD },
    refused_writes::unflushable_write_gets_no_snapshot:
        Setup { cache: Cache::Volatile, slabs: FAMILY.slabs, ..ONE_SHARD },
    damaged_drives::damaged_shard_leaves_read_only_drive: Setup { slabs: FAMILY.slabs, ..ONE_SHARD },
    damaged_drives::unreadable_block_leaves_read_only_drive: Setup { extents: 4, slabs: FAMILY.slabs, ..ONE_SHARD },
    damaged_drives::first_scrub_repairs_what_left_read_only_drive: MIRROR,
    damaged_drives::damaged_replica_runs_out_of_space: Setup { lanes: Some(1), shard_extents: 64, ..ONE_SHARD },
    damaged_drives::revived_volume_is_freed: PAIR,
    damaged_drives::revived_replica_is_freed: PAIR,
    damaged_drives::copy_of_read_only_drive_is_imported: Setup { replicas: 1, ..PAIR },
    refused_writes::unflushable_write_is_reported: Setup { cache: Cache::Volatile, ..ONE_SHARD },
    refused_writes::read_only_drive_gets_snapshot: Setup { slabs: FAMILY.slabs, ..ONE_SHARD },
    refused_writes::takeover_reveals_read_only_drive: Setup { cache: Cache::Durable, ..FAMILY },
    refused_writes::read_only_drive_gets_second_replica: Setup { replicas: 1, ..PAIR },
    refused_writes::read_only_replica_is_reported_once: PAIR,
    refused_writes::read_only_replica_is_rebuilt: Setup { rebuild_after_s: Some(10), ..PAIR },
    refused_writes::removal_reveals_reopened_drive: Setup { nodes: &[ONE_DRIVE; 4], replicas: 3, ..PAIR },
    refused_writes::thin_drive_resumes: ONE_SHARD,
    refused_writes::move_off_read_only_drive_crashes: ONE_SHARD,
    refused_writes::moved_shard_does_not_return: ONE_SHARD,
    devices::resize_races_drive_removal: SPARE_POOL,
    devices::resize_races_failed_drive_removal: SPARE_POOL,
    devices::media_faults: Setup { scrub: Some(devices::SCRUB), ..BUSY_TRIPLE },
    capacity::rebalance_onto_new_node: SIX_SEGMENTS.eager(),
    capacity::crashes_during_rebalance: SIX_SEGMENTS.eager(),
    capacity::reservation_outlasts_a_thin_neighbor:
        Setup { nodes: &[ONE_DRIVE; 2], extents: 4, shard_extents: 2, ..PAIR },
    capacity::thin_volume_fills_a_pool: Setup { nodes: &[ONE_DRIVE, TWO_DRIVES], shards: 32, lanes: Some(1), ..PAIR },
    capacity::deletions_in_full_pool: Setup { nodes: &[ONE_DRIVE; 2], lanes: Some(1), ..PAIR },
    moves::move_crashes_and_loses_source: Setup { is_busy: true, ..ONE_SHARD },
    moves::move_crashes_and_loses_destination: Setup { is_busy: true, ..ONE_SHARD },
    moves::drive_fails_during_move: Setup { nodes: &[ONE_DRIVE; 2], ..BUSY_PAIR },
    moves::evacuated_drive_is_lost: Setup { nodes: &[ONE_DRIVE; 2], ..BUSY_PAIR },
    moves::evacuated_drive_returns: Setup { nodes: &[ONE_DRIVE; 2], rebuild_after_s: Some(600), ..PAIR },
    moves::replace_working_drives: BUSY_TRIPLE,
    moves::move_to_volatile_cache: Setup { cache: Cache::Durable, ..ONE_SHARD },
    moves::write_through_on_volatile_cache: Setup { cache: Cache::Durable, ..ONE_SHARD },
    moves::grow_after_adding_a_drive:
        Setup { nodes: &[ONE_DRIVE; 2], extents: 38, shards: 32, shard_extents: 4, ..PAIR },
    moves::grow_over_mixed_drives: Setup { extents: 38, shards: 32, shard_extents: 4, is_busy: true, ..ONE_SHARD },
    moves::rebalance_onto_new_drive: Setup { extents: 16, shards: 8, ..ONE_SHARD },
    family_moves::family_drive_is_replaced: Setup { lanes: Some(2), ..ONE_SHARD },
    family_moves::family_move_crashes: Setup { slabs: FAMILY.slabs, ..ONE_SHARD },
    family_moves::family_moves_while_clones_change: Setup { slabs: FAMILY.slabs, ..ONE_SHARD },
    family_moves::family_move_loses_a_drive: Setup { replicas: 3, ..FAMILY },
    family_moves::family_waits_for_its_drive: FAMILY,
    family_moves::family_is_imported: Setup { nodes: &[TWO_DRIVES; 3], replicas: 1, cache: Cache::Durable, ..FAMILY },
    family_moves::family_outgrows_its_drive: Setup { extents: 16, shards: 8, ..ONE_SHARD },
    cores::two_drives_use_32_cores: MANY_CORES,
    cores::four_drives_use_32_cores: Setup { nodes: &[&["a", "a", "b", "b"]], ..MANY_CORES },
    cores::eight_drives_use_32_cores: Setup { nodes: &[&["a", "a", "a", "a", "b", "b", "b", "b"]], ..MANY_CORES },
    cores::remote_replica_uses_32_cores: Setup { nodes: &[&["a"; 8], &["a"; 8]], ..MANY_CORES },
    cores::idle_cores_are_rarely_called: Setup { nodes: &[&["a"; 8], &["a"; 8]], ..MANY_CORES },
    cores::drives_recover_in_parallel: Setup { nodes: &[&["a", "a", "b", "b"]], ..MIRROR },
    cores::replacement_has_fewer_lanes: Setup { extents: 8, shards: 8, is_busy: true, ..MANY_CORES },
    cores::power_fails_after_resync: Setup { nodes: MIRROR.nodes, ..ONE_LANE },
    cores::forwarded_write_outlives_connection: ONE_LANE,
    cores::forwarded_write_outlives_primary: ONE_LANE,
    // Enough lanes to hold the shards of all segments, should they be created.
    unwritten::cost_is_independent_of_size: Setup { cores: Some(2), lanes: Some(8), ..SPARSE },
    unwritten::unchanged_segments_cost_no_writes: Setup { cores: Some(2), lanes: Some(2), ..SPARSE },
    unwritten::first_write_without_quorum: SPARSE,
    unwritten::first_write_with_unreachable_replica: SPARSE,
    unwritten::first_write_races_takeover: SPARSE,
    unwritten::first_write_races_addition: SPARSE,
    unwritten::node_takes_address_of_dead_node: SPARSE,
    unwritten::superseded_primary_reads_zeroes: SPARSE,
    unwritten::segment_on_missing_drive: Setup { extents: 1, shards: 1, ..SPARE_POOL },
    import::only_current_replica_is_imported: Setup { nodes: &[TWO_DRIVES; 3], extents: 4, ..PAIR },
    import::stale_replica_is_imported: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    import::pool_is_imported_in_parts: Setup { nodes: &[TWO_DRIVES; 3], replicas: 1, ..DURABLE_PAIR },
    import::import_with_outdated_backup: Setup { replicas: 1, ..DURABLE_PAIR },
    import::deleted_volume_is_freed_after_import: DURABLE_PAIR,
    import::deleted_volume_is_freed_after_restore: DURABLE_PAIR,
    import::pool_moves_away_and_back: BUSY_PAIR,
    import::drive_is_added_before_pool_is_released: DURABLE_PAIR,
    import::restore_after_import: Setup { replicas: 1, ..DURABLE_PAIR },
    integrity::lost_blocks_outlive_primaries: DURABLE_PAIR,
    integrity::acceptance_waits_for_absent_replica: DURABLE_PAIR,
    integrity::acceptance_ends_when_lost_node_returns: Setup { nodes: FIVE_NODES.nodes, ..DURABLE_PAIR },
    integrity::acceptance_follows_declared_loss: DURABLE_PAIR,
    removals::fewer_replicas_after_a_death: SPARSE,
    removals::fewer_replicas_repair_the_survivor: DURABLE_PAIR,
    removals::drain_repairs_the_new_replica: Setup { nodes: &[ONE_DRIVE; 2], replicas: 1, ..DURABLE_PAIR },
    removals::rebuild_keeps_the_only_good_copy: Setup { rebuild_after_s: Some(5), ..DURABLE_PAIR },
    removals::missing_drive_keeps_the_only_good_copy:
        Setup { nodes: &[TWO_DRIVES; 2], rebuild_after_s: Some(2), ..DURABLE_PAIR },
    removals::recovery_keeps_the_newer_replica: Setup { nodes: &[ONE_DRIVE; 7], replicas: 3, ..DURABLE_PAIR },
    integrity::scrub_sends_no_data: DURABLE_PAIR,
    integrity::clone_inherits_lost_block: Setup { cache: Cache::Durable, ..FAMILY },
    integrity::scrub_resumes_on_new_primary:
        Setup { extents: 6, cores: Some(1), scrub: Some(integrity::SLOW_SCRUB), ..DURABLE_PAIR },
    integrity::requested_scrub_goes_first:
        Setup { extents: 8, cores: Some(1), scrub: Some(integrity::ENDLESS_SCRUB), ..MIRROR },
    health::load_raises_no_condition: BUSY_PAIR,
    health::blocked_eviction_is_explained: BUSY_PAIR,
    health::full_link_is_explained: DURABLE_PAIR,
    health::lost_last_drive_is_explained: Setup { replicas: 1, ..DURABLE_PAIR },
    health::stuck_agent_is_explained: BUSY_PAIR,
    health::lost_quorum_is_explained: BUSY_PAIR,
    incidents::dead_node_is_one_incident: Setup { rebuild_after_s: Some(10), ..BUSY_PAIR },
    incidents::dead_drive_is_one_incident: Setup { rebuild_after_s: Some(10), ..BUSY_PAIR },
    incidents::slow_drive_is_one_incident: BUSY_PAIR,
    incidents::lost_link_is_one_incident: BUSY_PAIR,
    incidents::outages_are_recorded_afterward: PAIR,
    operations::switchover_and_resize: PAIR,
    operations::delete_while_node_is_down: BUSY_PAIR,
    operations::replace_leader: BUSY_TRIPLE,
    operations::drain_drive: BUSY_PAIR,
    operations::address_changes: BUSY_TRIPLE,
    holders::new_boot_takes_over_from_an_absent_holder: PAIR,
    holders::outage_does_not_count_toward_a_takeover: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    holders::holder_that_returns_without_a_quorum_stays: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    holders::running_copy_stays_out_after_a_failover: PAIR,
    holders::flapping_standby_does_not_delay_a_takeover: PAIR,
    paths::path_survives_restore: PAIR,
    paths::host_loses_link: BUSY_TRIPLE,
    paths::blocked_standby_is_reported: PAIR,
    paths::isolated_primary_withdraws_its_path: BUSY_PAIR,
    paths::primary_without_quorum_keeps_its_path: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    paths::hosts_conflict: Setup { replicas: 3, ..PAIR },
    paths::host_outlives_replicas: Setup { replicas: 2, ..FIVE_NODES },
    paths::drain_waits_for_host: Setup { replicas: 1, ..BUSY_PAIR },
    paths::move_without_replica: BUSY_PAIR,
    paths::restore_waits_for_primary: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    operations::all_addresses_change: FIVE_NODES,
    operations::seed_leads_to_new_member: Setup { nodes: FIVE_NODES.nodes, ..PAIR },
    operations::shutdown_with_many_lanes: Setup { nodes: &[&["a"; 6]], cores: Some(1), lanes: Some(4), ..ONE_SHARD },
    operations::two_nodes_stop_in_turn: Setup { nodes: &[ONE_DRIVE; 2], ..BUSY_PAIR },
    operations::crash_during_vote_transfer: Setup { nodes: &[ONE_DRIVE; 2], ..BUSY_PAIR },
    qos::deep_queue: Setup { replicas: 1, nodes: &[ONE_DRIVE], ..TIMED },
    qos::heavy_writer_on_secondary: Setup { replicas: 3, nodes: PAIR.nodes, ..TIMED },
    qos::io_limits: Setup { nodes: PAIR.nodes, ..TIMED },
    qos::rebuild_beside_busy_volume: Setup { nodes: &[ONE_DRIVE; 2], ..TIMED },
    qos::rebuild_on_slow_network: Setup { nodes: &[ONE_DRIVE; 2], ..TIMED },
    qos::restore_beside_busy_volume: Setup { nodes: &[ONE_DRIVE; 2], ..TIMED },
    recovery::restore_after_resize: BUSY_PAIR,
    recovery::restore_after_replica_failure: PAIR,
    recovery::restore_after_deletion: PAIR,
    recovery::restore_keeps_the_feature_level: PAIR,
    recovery::restore_revives_closed_volume: PAIR,
    recovery::deletion_before_last_report: PAIR,
    recovery::restore_during_replica_creation: PAIR,
    recovery::restore_during_replica_removal: PAIR,
    recovery::mark_node_lost: BUSY_PAIR,
    recovery::forced_promotion: PAIR,
    deletions::deleted_volume_stays_deleted: Setup { replicas: 1, ..PAIR },
    deletions::deleted_snapshot_stays_deleted: Setup { replicas: 1, ..FAMILY },
    deletions::deleted_credential_stays_deleted: PAIR,
    recovery::recover_from_drives: BUSY_PAIR,
    backup_damage::lost_object_starts_a_new_chain: FAMILY,
    backup_damage::fenced_attempt_reports_no_damage: FAMILY,
    backup_damage::lost_uncommitted_run_is_repeated: FAMILY,
    backup_damage::verification_finds_an_altered_object: FAMILY,
    backup_damage::restore_skips_a_damaged_chunk: FAMILY,
    backups::backup_writes_fail: Setup { slabs: FAMILY.slabs, ..MIRROR },
    backups::unreadable_catalog_is_rewritten: Setup { slabs: FAMILY.slabs, ..MIRROR },
    backups::state_outgrows_backup: Setup { slabs: FAMILY.slabs, ..MIRROR },
    backups::outdated_backup_returns_no_snapshot: Setup { slabs: FAMILY.slabs, ..MIRROR },
    backups::grants_cannot_overflow_the_backup: Setup { slabs: FAMILY.slabs, ..MIRROR },
    backups::failover_to_full_thin_drive: Setup { nodes: &[ONE_DRIVE; 3], ..PAIR },
    backups::failover_to_full_drive_with_unallocated_catalog: Setup { nodes: &[ONE_DRIVE; 3], ..PAIR },
    backups::awaited_backup_starts_early: ONE_SHARD,
    reservations::preempt_fences_writes: Setup { replicas: 3, ..PAIR },
    reservations::late_reservation_change: PAIR,
    reservations::reservation_without_quorum: PAIR,
    reservations::reservation_survives_outages: Setup { nodes: &[ONE_DRIVE; 2], ..PAIR },
    snapshot_space::space_measurements_are_limited: MIRROR,
    snapshot_space::snapshots_fill_the_pool: Setup { nodes: &[ONE_DRIVE; 2], lanes: Some(1), ..PAIR },
    snapshot_space::reserved_writes_wait_for_space: Setup { nodes: &[ONE_DRIVE; 2], lanes: Some(1), ..PAIR },
    snapshot_space::backup_gives_way_to_writes: Setup { nodes: &[ONE_DRIVE; 2], lanes: Some(1), ..PAIR },
    snapshot_space::snapshots_grow_during_a_drain: PAIR,
    clone_spread::clone_inherits_from_a_copy: Setup { nodes: &[ONE_DRIVE; 4], ..FAMILY },
    clone_spread::clone_outgrows_its_source: FAMILY,
    reverts::backup_is_restored_in_place: FAMILY,
    reverts::reverts_add_no_ancestors: FAMILY,
    reverts::revert_survives_failover_and_deletion: FAMILY,
    reverts::restore_does_not_repeat_a_revert: FAMILY,
    snapshots::group_snapshot_orders_writes: FAMILY,
    snapshots::power_loss_after_snapshot: Setup { cache: Cache::Volatile, ..FAMILY },
    snapshots::failover_aborts_snapshot: BUSY_FAMILY,
    snapshots::replica_misses_snapshots: BUSY_FAMILY,
    snapshots::deletions_free_space: FAMILY,
    snapshots::reclamation_follows_crash: Setup { cores: Some(1), ..MIRROR },
    snapshots::clone_read_repairs_ancestor: FAMILY,
    snapshots::deleted_clone_is_still_read: Setup { replicas: 1, ..FAMILY },
    snapshots::flattened_clone_outlives_source: FAMILY,
    snapshots::source_overwrites_deleted_clone: Setup { replicas: 1, ..FAMILY },
    snapshots::reclamation_retries_after_bad_read: MIRROR,
    snapshots::restore_after_reverts: BUSY_FAMILY,
    snapshots::restore_keeps_ready_snapshot: FAMILY,
    snapshots::restore_after_snapshot_deletion: Setup { cache: Cache::Durable, ..FAMILY },
    encryption::locked_volume_resyncs_and_follows_its_key: DURABLE_PAIR,
    encryption::failover_uses_a_vanished_key: PAIR,
    encryption::keys_wait_for_the_drives: ONE_SHARD,
    encryption::drives_recover_during_a_rotation: PAIR,
    encryption::restore_keeps_the_newer_master_key: PAIR,
    flapping::flapping_leader_is_held_out: Setup { replicas: 3, ..PAIR },
    flapping::maintenance_needs_held_replica: Setup { replicas: 3, ..PAIR },
    flapping::crashing_node_gets_no_primaries: Setup { replicas: 3, ..DURABLE_PAIR.eager() },
    flapping::shared_and_planned_outages_count_against_no_node: BUSY_TRIPLE,
    flapping::flapping_replication_link: Setup { replicas: 3, ..PAIR },
    maintenance::concurrent_maintenance: Setup { replicas: 2, ..FIVE_NODES },
    maintenance::maintenance_moves_the_only_vote: Setup { nodes: &[ONE_DRIVE; 2], ..BUSY_PAIR },
    maintenance::volumes_change_during_maintenance: Setup { replicas: 3, ..PAIR },
    recovery::new_name_survives_a_restore: PAIR,
    halt::io_continues_after_violated_invariant: DURABLE_PAIR,
    remedies::backups_follow_accepted_blocks: Setup { cache: Cache::Durable, ..FAMILY },
    remedies::standby_is_promoted_without_its_target: FAMILY,
    remedies::standby_is_rewritten_after_recovery: Setup { replicas: 3, ..FAMILY },
    remedies::backup_outlasts_its_restore: FAMILY,
    remedies::stopped_backups_are_reported: Setup { slabs: FAMILY.slabs, ..MIRROR },
    locality::host_dies_with_its_primary: BUSY_PAIR,
    locality::primary_follows_once_the_old_host_is_gone: PAIR,
    locality::host_keeps_moving: Setup { replicas: 1, ..PAIR },
    locality::host_moves_every_minute: Setup { replicas: 1, cores: Some(1), lanes: Some(1), is_long: true, ..PAIR },
    locality::live_migration_moves_no_data: Setup { replicas: 1, ..BUSY_PAIR },
    locality::operator_outranks_host: PAIR,
    locality::rebalancing_spares_local_volumes: Setup { replicas: 1, ..PAIR.eager() },
    locality::full_node_gets_no_replica: Setup { nodes: &[ONE_DRIVE; 2], extents: 4, ..PAIR },
    locality::host_does_not_flatten_a_clone: FAMILY,
    locality::host_leaves_during_the_copy: PAIR,
    locality::host_without_discovery_attracts_nothing: Setup { replicas: 1, ..PAIR },
    locality::probation_outranks_host: Setup { replicas: 3, is_long: true, ..PAIR },
}

/// A scripted scenario.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    name: &'static str,
    setup: Setup,
    body: fn(&Harness) -> LocalBoxFuture<'_, ()>,
}

impl Script {
    /// Returns whether only the long tests run the script.
    pub fn is_long(&self) -> bool {
        self.setup.is_long
    }

    async fn play(self, harness: Harness) -> Result<(), String> {
        let cluster = &harness.cluster;
        let setup = self.setup;
        harness.boot(setup.nodes).await?;
        harness.create_volume(setup).await;
        harness.converge(Duration::ZERO).await?;
        let limit = if setup.is_long { 2 * SCRIPT_TIMEOUT } else { SCRIPT_TIMEOUT };
        let script = timeout(&cluster.world, limit, (self.body)(&harness));
        let finished = if setup.is_busy {
            until(host::run_workload(cluster, WORKLOAD_INTERVAL_MS, harness.random()), script).await.flatten()
        } else {
            script.await
        };
        finished.ok_or("the script hangs")?;
        harness.heal();
        harness.finish().await
    }
}

impl Scenario for Script {
    fn name(&self) -> &'static str {
        self.name
    }

    fn description(&self) -> &'static str {
        "a scripted case on a whole cluster"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let Setup { cores, lanes, cache, scrub, rebuild_after_s, .. } = self.setup;
        let mut settings = harness::settings(cache, simulation.bugs(), &mut simulation.random());
        settings.cores = cores.into();
        settings.lanes = lanes.into();
        settings.shifts_connections = self.setup.shifts_connections;
        settings.scrub = scrub;
        settings.rebuild_after = rebuild_after_s.map(Duration::from_secs);
        settings.settle_time = self.setup.settle_time;
        settings.slabs = self.setup.slabs;
        if self.setup.is_timed {
            simulation.disable_latency_spikes();
            settings.drive = qos::slow_drive(settings.drive);
            // With tiny journals, checkpoints would determine the p99.
            settings.journal_blocks = 1024;
        }
        simulation.run(self.play(Harness::new(simulation, settings)))?.map_err(RunError::Failed)
    }
}

/// Runs the script that the seed selects.
pub(crate) struct AllScripts;

impl Scenario for AllScripts {
    fn name(&self) -> &'static str {
        "scripts"
    }

    fn description(&self) -> &'static str {
        "the scripted cases on whole clusters in turn, one per seed: D1-D5, liveness"
    }

    fn run(&self, simulation: &Simulation) -> Result<(), RunError> {
        let script = SCRIPTS[simulation.seed() as usize % SCRIPTS.len()];
        script.run(simulation).map_err(|error| RunError::Failed(format!("{}: {error}", script.name)))
    }
}
