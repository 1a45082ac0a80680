//! Scripted simulations, each about one guarantee, and slices of the searches.
//!
//! They share one binary, because linking one per file would dominate the build time.

mod a_blocked_host_is_not_fenced;
mod a_freed_block_belongs_to_its_next_owner;
mod a_lock_transfer_shows_the_newest_bytes;
mod a_paused_host_is_fenced;
mod a_survivor_inherits_a_whole_file;
mod a_volume_with_only_dead_hosts_mounts;
mod each_operation_costs_few_requests;
mod extending_a_file_exposes_only_zeroes;
mod fixed_seeds_break_no_rule;
mod fsynced_data_survives_a_power_loss;
mod ha_runs_the_right_definition_once;
mod many_machines_survive_the_loss_of_eight;
mod nightly_snapshots_give_their_space_back;
