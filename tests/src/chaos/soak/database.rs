//! The soak's database. Each transaction moves money between two accounts, and raises a counter that it returns.
//!
//! The counter must never fall behind the last one that was returned, and the accounts must always add up to zero.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::chaos::steps::{Opening, Trouble, seen};
use crate::postgres::{Postgres, Suspended};

const ACCOUNTS: u64 = 50_000;
/// The pause between two transactions, which leaves CPU time to the cluster.
const PAUSE: Duration = Duration::from_millis(10);
/// These bound the log, and make checkpoints meet the faults.
const SETTINGS: &str = "max_wal_size = 64MB\nmin_wal_size = 64MB\ncheckpoint_timeout = 45s\n";

pub(super) struct Database {
    server: Arc<Postgres>,
    /// The counter of the last transaction that was acknowledged.
    committed: Arc<AtomicU64>,
}

/// A connection.
struct Psql {
    child: Child,
    answers: BufReader<ChildStdout>,
}

impl Psql {
    fn open(server: &Postgres) -> io::Result<Self> {
        let mut command = server.command(&["psql", "-qAt", "-v", "ON_ERROR_STOP=1"]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let answers = BufReader::new(child.stdout.take().expect("piped"));
        Ok(Self { child, answers })
    }

    /// Runs a statement that returns one number.
    fn ask(&mut self, statement: &str) -> io::Result<u64> {
        writeln!(self.child.stdin.as_ref().expect("piped"), "{statement};")?;
        let mut answer = String::new();
        self.answers.read_line(&mut answer)?;
        answer.trim().parse().map_err(|_| io::Error::other(format!("psql answers {answer:?} to {statement}")))
    }
}

impl Drop for Psql {
    fn drop(&mut self) {
        // Waiting closes its input, which ends it.
        let _ = self.child.wait();
    }
}

impl Database {
    /// Creates the database on a mount, and leaves it stopped. `local` is a new folder for its socket and log.
    pub(super) fn create(mount: &Path, local: &Path) -> Result<Self> {
        std::fs::create_dir(local)?;
        let server = Postgres::create(mount, local);
        let mut settings = std::fs::File::options().append(true).open(mount.join("data/postgresql.conf"))?;
        settings.write_all(SETTINGS.as_bytes())?;
        settings.sync_all()?;
        server.try_start()?;
        let schema = format!(
            "CREATE TABLE accounts (id int PRIMARY KEY, balance int, filler char(80));
             INSERT INTO accounts SELECT id, 0, '' FROM generate_series(1, {ACCOUNTS}) id;
             CREATE TABLE progress AS SELECT 0::bigint AS counter"
        );
        server.run(&["psql", "-c", &schema])?;
        server.stop("fast")?;
        Ok(Self { server: Arc::new(server), committed: Arc::default() })
    }

    /// The worker. It starts the server, also after a power cut, so its stall includes PostgreSQL's recovery.
    pub(super) fn writer(&self) -> (&'static str, Duration, Opening) {
        let (server, committed) = (Arc::clone(&self.server), Arc::clone(&self.committed));
        let opening: Opening = Box::new(move || {
            server.try_start().map_err(|error| io::Error::other(format!("{error:#}")))?;
            let (mut psql, committed) = (Psql::open(&server)?, Arc::clone(&committed));
            Ok(Box::new(move |_, prng| {
                let (from, to) = (prng.between(1, ACCOUNTS / 2), prng.between(ACCOUNTS / 2 + 1, ACCOUNTS));
                let counter = psql.ask(&format!(
                    "WITH moved AS (UPDATE accounts SET balance = balance + CASE id WHEN {from} THEN -1 ELSE 1 END \
                     WHERE id IN ({from}, {to})) UPDATE progress SET counter = counter + 1 RETURNING counter"
                ))?;
                let before = committed.fetch_max(counter, Ordering::SeqCst);
                if counter <= before {
                    return Err(Trouble::Wrong(format!(
                        "transaction {before} was committed, and {counter} follows it"
                    )));
                }
                Ok(())
            }))
        });
        ("PostgreSQL", PAUSE, opening)
    }

    /// Keeps the server from starting processes while the power fails.
    pub(super) fn suspend(&self) -> Suspended {
        self.server.suspend_postmaster()
    }

    /// Verifies the data, its indexes and its pages, and stops the server.
    pub(super) fn check(&self) -> Result<()> {
        let query =
            "SELECT counter, (SELECT sum(balance) FROM accounts), (SELECT count(*) FROM accounts) FROM progress";
        let (found, committed) = (self.server.run(&["psql", "-At", "-c", query])?, seen(&self.committed));
        ensure!(
            found.trim() == format!("{committed}|0|{ACCOUNTS}"),
            "after {committed} transactions, {query} is {found}"
        );
        self.server.run(&["pg_amcheck", "--all", "--install-missing", "--heapallindexed"])?;
        self.server.stop("fast")?;
        self.server.check_pages();
        Ok(())
    }
}
