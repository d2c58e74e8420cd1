//! `ashlar context`: named API endpoints, like kubectl contexts.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _, symlink};
use std::path::{Path, PathBuf};

use ashlar_client::contexts::{Contexts, NAME_MAX, is_valid_name};
use ashlar_client::credentials::encode;
use ashlar_client::exit::{Exit, Failure, Outcome};
use ashlar_client::output::{self, Column, Format, render_table, table};
use ashlar_proto::credential::Credential;
use clap::{Args, Subcommand};
use serde_json::json;

/// Manage named cluster connections
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ContextCommand {
    /// List contexts
    List,
    /// Set the current context
    Use(UseArgs),
    /// Add a context from a credential file or an API socket
    Add(AddArgs),
    /// Remove a context and its copy of the credential
    Remove(NameArgs),
}

/// Options of `ashlar context use`.
#[derive(Debug, Clone, Args)]
pub(crate) struct UseArgs {
    /// Context name. Omit to unset the current context and use the local node
    #[arg(value_name = "CONTEXT")]
    name: Option<String>,
}

/// Options of `ashlar context add`.
#[derive(Debug, Clone, Args)]
pub(crate) struct AddArgs {
    /// Context name: lowercase letters, digits and hyphens
    name: String,
    /// Credential file from `ashlar credential create` (copied), or a node's API socket (linked)
    file: PathBuf,
}

/// Options of `ashlar context remove`.
#[derive(Debug, Clone, Args)]
pub(crate) struct NameArgs {
    /// Context name
    #[arg(value_name = "CONTEXT")]
    name: String,
}

/// Runs `ashlar context`.
pub(crate) fn run(command: &ContextCommand, format: Format) -> Outcome {
    let no_directory = || {
        let failure = Failure::new(Exit::Precondition, "loading contexts", "no configuration directory");
        failure.hint("set HOME or XDG_CONFIG_HOME")
    };
    let contexts = Contexts::for_current_user().ok_or_else(no_directory)?;
    match command {
        ContextCommand::List => output::print(&list(&contexts, format)?),
        ContextCommand::Use(args) => set_current(&contexts, args.name.as_deref()),
        ContextCommand::Add(args) => add(&contexts, args),
        ContextCommand::Remove(args) => remove(&contexts, &args.name),
    }
}

/// Returns a context's member addresses or socket path, for display.
fn endpoints(path: &Path) -> String {
    if let Ok(socket) = fs::read_link(path) {
        return socket.display().to_string();
    }
    Credential::read(path)
        .map_or_else(|_| "(unreadable)".to_owned(), |credential| credential.addresses.join(" "))
}

fn list(contexts: &Contexts, format: Format) -> Outcome<String> {
    let failed = |error| Failure::file("listing contexts", &error);
    let names = contexts.names().map_err(failed)?;
    let current = contexts.current().map_err(failed)?;
    let all = names.into_iter().map(|name| {
        let is_current = current.as_ref() == Some(&name);
        let endpoints = endpoints(&contexts.path(&name));
        (name, is_current, endpoints)
    });
    if format == Format::Structured {
        let rendered =
            all.map(|(name, current, api)| json!({ "name": name, "current": current, "api": api }));
        return output::document(&json!({ "contexts": rendered.collect::<Vec<_>>() }));
    }
    let mut rows = table(&[Column::Id("context"), Column::Text("current"), Column::Text("endpoints")]);
    for (name, is_current, endpoints) in all {
        rows.add_row([name.as_str(), if is_current { "yes" } else { "" }, &endpoints]);
    }
    Ok(render_table(&rows))
}

fn set_current(contexts: &Contexts, name: Option<&str>) -> Outcome {
    let failed = |error| Failure::file("setting the current context", &error);
    let Some(name) = name else {
        return match fs::remove_file(contexts.current_file()) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(error)),
            _ => output::print_success("current context unset; using the local node"),
        };
    };
    contexts.find(name)?;
    fs::write(contexts.current_file(), format!("{name}\n")).map_err(failed)?;
    output::print_success(&format!("switched to context {name}"))
}

fn add(contexts: &Contexts, args: &AddArgs) -> Outcome {
    let AddArgs { name, file } = args;
    let action = format!("adding context {name}");
    if !is_valid_name(name) {
        let reason = format!("name must be 1 to {NAME_MAX} lowercase letters, digits and hyphens");
        return Err(Failure::usage(action, reason));
    }
    let read_error = |error| Failure::file(format!("reading {}", file.display()), &error);
    let is_socket = fs::metadata(file).map_err(read_error)?.file_type().is_socket();
    let path = contexts.path(name);
    let add = || {
        contexts.create_directories()?;
        if is_socket {
            return symlink(fs::canonicalize(file)?, &path);
        }
        let text = encode(&Credential::read(file)?);
        let mut copy = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        copy.write_all(&text)?;
        copy.sync_all()
    };
    add().map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => Failure::new(Exit::Conflict, &action, "context already exists")
            .hint(format!("remove it first with `ashlar context remove {name}`")),
        ErrorKind::InvalidData => {
            let reason = format!("{} is not an API socket or a credential file: {error}", file.display());
            Failure::usage(&action, reason).hint("create a credential with `ashlar credential create`")
        }
        _ => Failure::file(&action, &error),
    })?;
    output::print_success(&format!(
        "context {name} added; select it with --context {name} or `ashlar context use {name}`"
    ))
}

fn remove(contexts: &Contexts, name: &str) -> Outcome {
    let failed = |error| Failure::file(format!("removing context {name}"), &error);
    let path = contexts.find(name)?;
    // Unset it, so that a later context with the same name does not silently become current.
    if contexts.current().map_err(failed)?.as_deref() == Some(name) {
        fs::remove_file(contexts.current_file()).map_err(failed)?;
    }
    fs::remove_file(path).map_err(failed)?;
    output::print_success(&format!("context {name} removed"))
}
