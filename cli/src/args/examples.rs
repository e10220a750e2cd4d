//! The examples in the help. `tests/cluster/commands.rs` runs each of them.

use clap::Command;

/// How many examples one help shows. A group such as `volume` shows the first ones of its commands.
const SHOWN: usize = 4;

/// Each example's purpose and command line.
const EXAMPLES: &[(&str, &str)] = &[
    ("Try Holdfast on this machine. The volume appears in ./demo/mnt", "holdfast up --data ./demo"),
    ("See what is wrong, and what to do about it", "holdfast status"),
    ("The same for a program", "holdfast status --json"),
    ("Create a volume that may grow to 20 GiB", "holdfast volume create db --size 20GiB"),
    ("See how full each volume is", "holdfast volume list --usage"),
    ("Grow a volume while it is mounted", "holdfast volume limit db --size 50GiB --inodes 1M"),
    ("See a volume's settings, and where it is mounted", "holdfast volume info db"),
    ("Clone a snapshot, to test with real data", "holdfast volume create staging --from db@monday"),
    ("Keep a busy volume from slowing the others", "holdfast volume limit db --write-rate 100MiB/s"),
    ("Copy a local directory into a new volume", "holdfast volume import uploads /srv/uploads"),
    ("Keep two replicas from now on", "holdfast volume move uploads --replicas 2"),
    ("Let only one host at a time have a file open for writing", "holdfast volume open db --open single-writer"),
    ("Let the volume's users read its snapshots in .snapshots", "holdfast volume browse-snapshots db on"),
    ("Discard every change since a snapshot", "holdfast volume rollback db@monday"),
    ("Delete a volume that is not mounted", "holdfast volume delete staging"),
    ("Bring a deleted volume back", "holdfast volume undelete staging"),
    ("Free a deleted volume's space without waiting", "holdfast volume purge staging"),
    ("Keep deleted volumes for a week", "holdfast volume retention 7d"),
    ("Mount a volume until `umount /mnt/db`", "holdfast mount db /mnt/db --background"),
    ("Look at a snapshot's files", "holdfast mount db@monday /mnt/monday --background"),
    ("Take a snapshot of the volume db", "holdfast snapshot create db@monday"),
    ("List the snapshots of db", "holdfast snapshot list db"),
    ("Get one file back", "holdfast snapshot extract db@monday /notes.txt --to ./notes-monday.txt"),
    ("Delete a snapshot", "holdfast snapshot delete db@monday"),
    ("Back up a volume to a directory. For S3, write s3://BUCKET/PREFIX", "holdfast backup create db /srv/backups"),
    ("List the backups in a directory", "holdfast backup list /srv/backups"),
    ("Restore the newest backup of db beside the original", "holdfast backup restore /srv/backups db --as db-restored"),
    (
        "Keep a week of daily backups and a year of monthly ones",
        "holdfast backup prune /srv/backups --keep-daily 7 --keep-monthly 12",
    ),
    ("Check that every backup can be restored", "holdfast backup verify /srv/backups"),
    (
        "Get one file back from the newest backup of db",
        "holdfast backup extract /srv/backups db /notes.txt --to ./notes-restored.txt",
    ),
    ("Serve the console, and print the address to open in a browser", "holdfast console"),
    ("Print one report of a mount's activity. Without --count, it keeps refreshing", "holdfast top /mnt/db --count 1"),
    ("See what has happened lately", "holdfast events --last 20"),
    ("See where a volume is mounted", "holdfast sessions --volume db"),
];

/// The purposes and command lines of the examples for a command such as `holdfast admin volume create`.
pub fn of(path: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let short = path.replace(" admin ", " ");
    EXAMPLES
        .iter()
        .copied()
        .filter(move |(_, line)| line.strip_prefix(&short).is_some_and(|rest| rest.is_empty() || rest.starts_with(' ')))
}

/// Adds the examples to the help of a command and of all below it. `parent` is the words before its name.
pub fn attach(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let command = command.mut_subcommands(|below| attach(below, &path));
    let shown: Vec<String> = of(&path).take(SHOWN).map(|(purpose, line)| format!("  # {purpose}\n  {line}")).collect();
    if shown.is_empty() {
        return command;
    }
    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}\n{}", shown.join("\n\n")))
}
