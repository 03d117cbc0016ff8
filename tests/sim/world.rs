//! The environment of a simulated process: tokio's paused clock, seeded random numbers, and a group of tasks.
//!
//! A simulation is one thread with one paused runtime. Each incarnation of a node has its own [`SimWorld`], so a crash
//! aborts all of its tasks at once, including quinn's, without any cleanup.

use std::any::Any;
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dynamomini_common::env::{BoxTask, Env, World};
use dynamomini_storage::Disk;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::digest;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The initial wall-clock time: 2026-01-01, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_767_225_600_000;
/// The limit on a scenario's virtual time. Without it, a deadlocked scenario would hang forever.
const TIME_LIMIT: Duration = Duration::from_secs(24 * 3600);
/// The interval at which a write checks whether its disk still hangs.
const HUNG_DISK_INTERVAL: Duration = Duration::from_millis(250);

/// The state that all worlds of a simulation share.
#[derive(Clone)]
pub(crate) struct Simulation {
    pub(crate) seed: u64,
    start: Instant,
    panics: Arc<Mutex<Vec<String>>>,
    /// The probability that a runnable task yields to other tasks first.
    reordering: f64,
}

/// Runs a scenario on its own thread and paused runtime. Panics with the seed if any task panicked.
#[expect(clippy::disallowed_methods, reason = "each simulation has its own thread")]
pub(crate) fn simulate<T, F>(seed: u64, reordering: f64, scenario: impl FnOnce(Simulation) -> F + Send + 'static) -> T
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async move {
            let simulation = Simulation { seed, start: Instant::now(), panics: Arc::default(), reordering };
            let _subscriber = std::env::var("SIM_TRACE").ok().map(|filter| print_logs(&filter, &simulation));
            let result = tokio::time::timeout(TIME_LIMIT, scenario(simulation.clone())).await;
            let panics = simulation.panics.lock().unwrap().clone();
            assert!(panics.is_empty(), "seed {seed}: tasks panicked: {panics:?}");
            result.unwrap_or_else(|_| panic!("seed {seed}: the scenario exceeded {TIME_LIMIT:?} of virtual time"))
        })
    });
    thread.join().unwrap_or_else(|panic| panic!("seed {seed}: {}", panic_message(&*panic)))
}

/// Prints the log records of this thread that match a filter, with their virtual time, until the result is dropped.
fn print_logs(filter: &str, simulation: &Simulation) -> DefaultGuard {
    let subscriber =
        tracing_subscriber::fmt().with_env_filter(filter).with_timer(simulation.clone()).with_test_writer();
    tracing::subscriber::set_default(subscriber.with_ansi(false).finish())
}

impl FormatTime for Simulation {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:9.3}", self.elapsed().as_secs_f64())
    }
}

pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_else(|| "a panic".to_owned())
}

fn derive(seed: u64, label: &str) -> [u8; 32] {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(&seed.to_le_bytes());
    context.update(label.as_bytes());
    let mut seed = [0; 32];
    seed.copy_from_slice(context.finish().as_ref());
    seed
}

/// Reads a number from an environment variable, or returns `default`.
pub(crate) fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text:?}")))
}

/// Returns the seeds of one scenario. `SIM_FIRST` overrides the first seed, and `SIM_SEEDS` their number.
pub(crate) fn seeds(first: u64, default: u64) -> Range<u64> {
    let first = env_or("SIM_FIRST", first);
    first..first + env_or("SIM_SEEDS", default)
}

/// Runs every seed and returns the results. If any seeds failed, panics at the end with all their messages.
pub(crate) fn for_each_seed<T>(seeds: Range<u64>, run: impl Fn(u64) -> T) -> Vec<T> {
    let (mut results, mut failed) = (Vec::new(), BTreeMap::new());
    for seed in seeds {
        match catch_unwind(AssertUnwindSafe(|| run(seed))) {
            Ok(result) => results.push(result),
            Err(panic) => {
                let text = panic_message(&*panic);
                eprintln!("{text}");
                failed.insert(seed, text);
            }
        }
    }
    assert!(failed.is_empty(), "{} of {} seeds failed: {failed:#?}", failed.len(), failed.len() + results.len());
    results
}

/// Returns the random number generator for a seed and a label. It is for choices that are made before the simulation
/// starts.
pub(crate) fn rng(seed: u64, label: &str) -> StdRng {
    StdRng::from_seed(derive(seed, label))
}

impl Simulation {
    /// Derives a seed from the simulation's seed and a label.
    pub(crate) fn derive(&self, label: &str) -> [u8; 32] {
        derive(self.seed, label)
    }

    /// Returns a random number generator that is seeded from the simulation's seed and `label`.
    pub(crate) fn rng(&self, label: &str) -> StdRng {
        rng(self.seed, label)
    }

    /// Creates the world of one incarnation of a process.
    pub(crate) fn world(&self, name: &str, incarnation: u32) -> Arc<SimWorld> {
        let label = format!("{name}/{incarnation}");
        let scheduling = self.rng(&format!("{label}/scheduling"));
        Arc::new(SimWorld {
            simulation: self.clone(),
            label,
            draws: Mutex::default(),
            tasks: Mutex::new(Some(Vec::new())),
            is_cpu_bound: AtomicBool::new(false),
            skew_ms: AtomicI64::new(0),
            scheduling: Arc::new(Mutex::new(scheduling)),
            suspended: Arc::default(),
            polls: Arc::default(),
            cost: Arc::default(),
            disk: OnceLock::new(),
        })
    }

    /// Returns the virtual time since the simulation started.
    pub(crate) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }
}

/// One incarnation of a simulated process.
pub(crate) struct SimWorld {
    simulation: Simulation,
    label: String,
    /// For each label, the number of random seeds that the process has requested so far.
    draws: Mutex<BTreeMap<String, u64>>,
    /// The tasks to abort when the process crashes, or `None` if it has already crashed.
    tasks: Mutex<Option<Vec<SpawnedTask>>>,
    skew_ms: AtomicI64,
    is_cpu_bound: AtomicBool,
    scheduling: Arc<Mutex<StdRng>>,
    suspended: Suspended,
    polls: Arc<AtomicU64>,
    cost: CostMeter,
    /// The simulated disk of the process, if it has one.
    disk: OnceLock<Disk>,
}

struct SpawnedTask {
    name: &'static str,
    spawned_at: Instant,
    handle: AbortHandle,
}

/// The resources that a process has used.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Cost {
    /// The number of heap allocations.
    pub(crate) allocations: u64,
    /// The number of spawned tasks.
    pub(crate) tasks: u64,
    /// The growth of the heap, in bytes.
    heap_bytes: i64,
    /// The highest value that `heap_bytes` has had.
    pub(crate) peak_bytes: u64,
}

/// The cost of a process so far, or `None` if it is not being counted.
type CostMeter = Arc<Mutex<Option<Cost>>>;

/// The wakers of the tasks that have become runnable while their process is paused. `None` while the process runs.
type Suspended = Arc<Mutex<Option<Vec<Waker>>>>;

impl SimWorld {
    /// Returns a new task scope in this world.
    pub(crate) fn env(self: &Arc<Self>) -> Env {
        Env::new(self.clone())
    }

    /// Aborts every task and prevents new ones from starting. Close the process's sockets first.
    pub(crate) fn crash(&self) {
        for task in self.tasks.lock().unwrap().take().into_iter().flatten() {
            task.handle.abort();
        }
    }

    /// Suspends every task, as SIGSTOP does. Time continues, so timers that expire meanwhile fire on resumption.
    pub(crate) fn pause(&self) {
        self.suspended.lock().unwrap().get_or_insert_default();
    }

    /// Resumes the tasks after [`Self::pause`].
    pub(crate) fn resume(&self) {
        let suspended = self.suspended.lock().unwrap().take();
        suspended.into_iter().flatten().for_each(Waker::wake);
    }

    /// Counts the unfinished tasks that were spawned no later than `instant`, by name.
    pub(crate) fn tasks_alive_since(&self, instant: Instant) -> BTreeMap<&'static str, usize> {
        let mut counts = BTreeMap::new();
        for task in self.tasks.lock().unwrap().iter().flatten() {
            if task.spawned_at <= instant && !task.handle.is_finished() {
                *counts.entry(task.name).or_default() += 1;
            }
        }
        counts
    }

    /// Starts counting the allocations and tasks of this process.
    pub(crate) fn start_counting(&self) {
        *self.cost.lock().unwrap() = Some(Cost::default());
    }

    /// Returns the cost since [`Self::start_counting`].
    pub(crate) fn stop_counting(&self) -> Cost {
        self.cost.lock().unwrap().take().expect("the cost must be counted")
    }

    /// Returns the number of times that a task of this process has run. It stands in for CPU time.
    pub(crate) fn polls(&self) -> u64 {
        self.polls.load(Ordering::Relaxed)
    }

    /// Makes the process behave as if it were CPU-bound. Simulated code takes no time, so load has no such effect.
    pub(crate) fn set_cpu_bound(&self, is_cpu_bound: bool) {
        self.is_cpu_bound.store(is_cpu_bound, Ordering::Relaxed);
    }

    /// Makes the writes of state files wait while this disk hangs.
    pub(crate) fn attach(&self, disk: &Disk) {
        self.disk.set(disk.clone()).expect("a process has one disk");
    }

    /// Sets the offset of the wall clock.
    pub(crate) fn skew(&self, milliseconds: i64) {
        self.skew_ms.store(milliseconds, Ordering::Relaxed);
    }
}

impl World for SimWorld {
    #[expect(clippy::disallowed_methods, reason = "this is the implementation of task spawning")]
    fn spawn(&self, name: &'static str, task: BoxTask) {
        let mut tasks = self.tasks.lock().unwrap();
        // After a crash, new tasks are dropped.
        let Some(tasks) = tasks.as_mut() else { return };
        if tasks.len() >= 1024 && tasks.len().is_power_of_two() {
            tasks.retain(|task| !task.handle.is_finished());
        }
        self.cost.lock().unwrap().iter_mut().for_each(|cost| cost.tasks += 1);
        let wrapped = SimTask {
            task,
            reordering: self.simulation.reordering,
            scheduling: self.scheduling.clone(),
            suspended: self.suspended.clone(),
            panics: self.simulation.panics.clone(),
            polls: self.polls.clone(),
            cost: self.cost.clone(),
        };
        let handle = tokio::spawn(wrapped).abort_handle();
        // The growth of this list is not a cost of the simulated process.
        allocation_counter::opt_out(|| tasks.push(SpawnedTask { name, spawned_at: Instant::now(), handle }));
    }

    fn wall_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.simulation.elapsed().as_millis()).unwrap();
        (EPOCH_MS + elapsed).saturating_add_signed(self.skew_ms.load(Ordering::Relaxed))
    }

    fn seed(&self, label: &str) -> [u8; 32] {
        let mut draws = self.draws.lock().unwrap();
        let draw = draws.entry(label.to_owned()).or_default();
        *draw += 1;
        self.simulation.derive(&format!("{}/{label}/{draw}", self.label))
    }

    fn blocking(&self, job: Box<dyn FnOnce() + Send + 'static>) {
        // Run the job inline, because a separate thread would finish at a time that the seed does not control.
        job();
    }

    fn write_file(&self, job: Box<dyn FnOnce() + Send + 'static>) {
        let Some(disk) = self.disk.get().filter(|disk| disk.faults().hung).cloned() else { return job() };
        let write = async move {
            while disk.faults().hung {
                tokio::time::sleep(HUNG_DISK_INTERVAL).await;
            }
            job();
        };
        self.spawn("hung-write", Box::pin(write));
    }

    fn is_cpu_bound(&self, _scheduling_delay: Duration) -> bool {
        self.is_cpu_bound.load(Ordering::Relaxed)
    }
}

/// Wraps a task to record its panics, suspend it, and randomly yield to other tasks.
struct SimTask {
    task: BoxTask,
    reordering: f64,
    scheduling: Arc<Mutex<StdRng>>,
    suspended: Suspended,
    panics: Arc<Mutex<Vec<String>>>,
    polls: Arc<AtomicU64>,
    cost: CostMeter,
}

impl SimTask {
    /// Polls the task, and counts its allocations if the cost of its process is being counted.
    fn run(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.cost.lock().unwrap().is_none() {
            return self.task.as_mut().poll(cx);
        }
        let mut poll = Poll::Pending;
        let used = allocation_counter::measure(|| poll = poll_counted(&mut self.task, cx));
        if let Some(cost) = self.cost.lock().unwrap().as_mut() {
            cost.allocations += used.count_total;
            cost.peak_bytes = cost.peak_bytes.max(used.bytes_max.saturating_add_signed(cost.heap_bytes));
            cost.heap_bytes += used.bytes_current;
        }
        poll
    }
}

/// Polls a task whose cost is being counted. The benchmark `work` looks for this function in its profiles.
#[inline(never)]
fn poll_counted(task: &mut BoxTask, cx: &mut Context<'_>) -> Poll<()> {
    // A tail call would remove this function from the stack.
    std::hint::black_box(task.as_mut().poll(cx))
}

impl Future for SimTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(suspended) = self.suspended.lock().unwrap().as_mut() {
            suspended.push(cx.waker().clone());
            return Poll::Pending;
        }
        if self.reordering > 0.0 && self.scheduling.lock().unwrap().random_bool(self.reordering) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.polls.fetch_add(1, Ordering::Relaxed);
        match catch_unwind(AssertUnwindSafe(|| self.run(cx))) {
            Ok(poll) => poll,
            Err(panic) => {
                self.panics.lock().unwrap().push(panic_message(&*panic));
                Poll::Ready(())
            }
        }
    }
}
