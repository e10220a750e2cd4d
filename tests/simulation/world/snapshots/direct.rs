//! The operator's acts for a directed scenario: each runs the simulator until it has its answer.

use super::hands::Hands;
use super::port::{Got, Port, Task, Want};
use crate::Sim;
use holdfast_client_core::{Call, ClientError, Reply};
use holdfast_types::ShardId;
use holdfast_wire::metadata::{MetadataError, Request, Response};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Deadline of one act.
const WITHIN: Duration = Duration::from_secs(60);

impl Sim {
    /// Runs the simulator until a task has put its result into `slot`.
    fn await_result<T>(&mut self, what: &str, slot: &Cell<Option<T>>) -> Result<T, String> {
        let end = self.world.now() + WITHIN;
        while self.world.now() < end {
            self.advance(Duration::from_micros(500))?;
            if let Some(result) = slot.take() {
                return Ok(result);
            }
        }
        Err(format!("no answer to {what:.200}"))
    }

    /// Sends an administrator's request, which must succeed.
    pub(crate) fn ask_now(&mut self, shard: ShardId, request: Request) -> Result<Response, String> {
        let what = format!("{request:?}");
        self.try_ask_now(shard, request)?.map_err(|error| format!("{what}: {error}"))
    }

    /// Sends an administrator's request, which the service may refuse.
    pub(crate) fn try_ask_now(
        &mut self,
        shard: ShardId,
        request: Request,
    ) -> Result<Result<Response, MetadataError>, String> {
        let (slot, what) = (Rc::new(Cell::new(None)), format!("{request:?}"));
        let result = slot.clone();
        self.spawn(async move |mut hands: Hands| {
            result.set(Some(hands.ask(shard, request).await));
            Ok(())
        });
        self.await_result(&what, &slot)
    }

    /// Replaces the operator's mount.
    pub(crate) fn mount_member(&mut self, name: &str, read_only: bool) -> Result<(), String> {
        let mounted = self.on_mount_now(Want::Mount { name: name.into(), read_only, attempt: None })?;
        mounted.map(drop).map_err(|error| format!("cannot mount {name}: {error}"))
    }

    /// Makes a call on the operator's mount.
    pub(crate) fn call_now(&mut self, call: Call) -> Result<Result<Reply, ClientError>, String> {
        self.on_mount_now(Want::Call(call))
    }

    fn on_mount_now(&mut self, want: Want) -> Result<Result<Reply, ClientError>, String> {
        let (task, port, slot) = (self.next_call(), Port::default(), Rc::new(Cell::new(None)));
        let (own, result) = (port.clone(), slot.clone());
        let work = async move {
            let Got::Reply(reply) = own.want(want).await else { unreachable!("a reply") };
            result.set(Some(reply));
            Ok(())
        };
        self.operator().tasks.insert(task, Task::new(port, work));
        self.wake(task, Duration::ZERO, Got::Nothing);
        self.await_result("a call of the operator's mount", &slot)
    }
}
