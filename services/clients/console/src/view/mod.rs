//! The layout and the components from which all pages are built.
//!
//! The content security policy forbids inline styles and scripts, so appearance comes from classes in
//! `assets/console.css`, and behavior from `data-` attributes that `assets/console.js` reads.

mod activity;
mod chart;
mod components;
mod health;
mod hosts;
mod icon;
mod io;
mod layout;
pub(crate) mod notice;
mod states;
mod status;
mod text;
pub(crate) mod url;

pub(crate) use self::activity::{EventCategory, events, operations};
pub(crate) use self::components::{
    ButtonStyle, action_link, capacity_bar, card, card_with, command, empty_state, facts, stat,
    submit_button, table, usage_bar,
};
pub(crate) use self::health::{conditions, health_badge, incident};
pub(crate) use self::hosts::attach_command;
pub(crate) use self::io::io_charts;
pub(crate) use self::layout::{Page, Section, not_found, standalone_page};
pub(crate) use self::states::{backup_badge, device_badge};
pub(crate) use self::status::{Tone, badge, callout, reading, stop_blockers};
pub(crate) use self::text::{capitalize, prose, sentence, time};
