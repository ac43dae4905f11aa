# The built-in known failures, in the form that docs/analyses.md describes. The first that matches a cause applies.
# An entry has advice only if that is right for all that it matches, and says more than the cause does.

- name: run that cannot start
  pattern: '^cannot start: '
  category: code
  verdict: fix_first
  example: 'cannot start: ImagePullBackOff: Back-off pulling image "fit:v7"'

- name: preemption
  pattern: '(?i)preempt|JOB REQUEUE|reason=Evicted|^was evicted'
  category: preempted
  verdict: retry
  advice: Run it again from its last checkpoint.
  example: '*** JOB 7 ON n1 CANCELLED AT 2026-01-31T12:00:00 DUE TO PREEMPTION ***'

- name: time limit
  pattern:
  - '(?i)DUE TO TIME LIMIT|state\W+(TIMEOUT|DEADLINE)|walltime|TERM_(RUNLIMIT|CPULIMIT|DEADLINE)|reason=DeadlineExceeded|AirflowTaskTimeout|AirflowSensorTimeout'
  - '(?i)exceeded (allowed \w+ duration|running time limit)|wall time exceeded|^reached its time limit'
  category: time_limit
  advice: Resume from a checkpoint, or ask for more time.
  example: '*** JOB 7 ON n1 CANCELLED AT 2026-01-31T12:00:00 DUE TO TIME LIMIT ***'

- name: killed
  pattern: 'which often means out of memory|(?i:signal: Killed|\d Killed|^Killed($| +[^bp]| +py))'
  category: out_of_memory
  guess: true
  advice: Ask the scheduler or the kernel log whether it ran out of memory.
  example: 'Killed'

- name: occupied GPU
  pattern: 'Tried to allocate [\d.]+ MiB.* (MiB|KiB|bytes) (is allocated by PyTorch|already allocated)|Process \d+ has [\d.]+ GiB.*this process has [\d.]+ MiB|Free memory on device .* is less than desired'
  category: out_of_memory
  verdict: retry_elsewhere
  advice: Check whether another process holds the memory of the GPU.
  example: 'CUDA out of memory. Tried to allocate 20.00 MiB. Of the allocated memory 88.00 MiB is allocated by PyTorch'

- name: full GPU
  pattern: '(?i)(CUDA|HIP|NPU|XPU|MPS backend) out of memory|OOM when allocating tensor|Out of memory (while trying to allocate|allocating)|no available memory for the cache|larger than the (available KV|maximum number of tokens that can be stored)'
  category: out_of_memory
  verdict: fix_first
  advice: Reduce the batch size or the sequence length, or use more GPUs.
  example: 'torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB'

- name: full shared memory
  pattern: '(?i)(workers are out of|insufficient) shared memory|/dev/shm.*no space left'
  category: out_of_memory
  verdict: fix_first
  advice: Enlarge /dev/shm, or use fewer workers.
  example: 'DataLoader worker (pid 9) is killed by signal: Bus error. It is possible that dataloader''s workers are out of shared memory.'

- name: memory limit
  pattern: '(?i)oom.?kill event|OOMKilled|(state\W+|\()OUT_OF_ME|memory (limit|quota)|MEMLIMIT'
  category: out_of_memory
  verdict: fix_first
  advice: Ask for more memory, or load less at once.
  example: 'Detected 1 oom_kill event in StepId=7.batch'

- name: lack of memory
  pattern:
  - '(?i)out.?of.?me|\boom(\b|_|kill)|MemoryError|bad_alloc|ALLOC_FAILED|RESOURCE_?EXHAUSTED|(can''t|cannot|failed to|unable to) (cuda )?c?alloc(ate)? ([^r]|r[^e])|low on memory'
  - '(?i)fit in(to)? memory|(not enough|insufficient|no available) (\w+ )?memory'
  category: out_of_memory
  example: 'MemoryError'

- name: faulty GPU
  pattern: '(?i)\becc\b|uncorrectable|HW Exception|GPU Hang|fallen off the bus|\bXid\b|GPU is lost|hardware error|nvlink error|Unable to determine the device handle|GPU requires reset'
  category: hardware
  verdict: retry_elsewhere
  advice: Exclude the node, and tell its operators.
  example: 'RuntimeError: CUDA error: uncorrectable ECC error encountered'

- name: failed node
  pattern: '(?i)NODE.FAIL|BOOT_FAIL'
  category: hardware
  verdict: retry_elsewhere
  advice: Run it again on other nodes.
  example: 'srun: error: Node failure on gpu7'

- name: lost node
  pattern: '(?i)NodeDiedError|node (has died|was terminated|.{0,80}(is|marked) dead)|^no logs from node'
  category: hardware
  guess: true
  verdict: retry_elsewhere
  advice: Check whether the node is up.
  example: 'ray.exceptions.NodeDiedError: The task''s node 10.0.0.7 is dead.'

- name: unusable GPU
  pattern:
  - '(?i)busy or unavailable|unspecified launch failure|Memory access fault by GPU|CUDA (error: )?unknown error|CUDA_ERROR_(UNKNOWN|LAUNCH_FAILED)|launch timed out|CUDA driver initialization failed'
  - '(?i)system not yet initialized|SYSTEM_NOT_READY|Driver/library version mismatch|unsupported display driver|libcuda\.so|expected \d+ GPUs'
  category: hardware
  guess: true
  verdict: retry_elsewhere
  advice: Check the GPU and its driver with nvidia-smi.
  example: 'RuntimeError: CUDA error: unknown error'

- name: file system fault
  pattern: '(?i)Stale (NFS )?file handle|Input/output error|transport endpoint|failed to map segment|Remote I/O error|Device or resource busy|No locks available|Communication error on send'
  category: data
  verdict: retry
  advice: If it recurs, have the mount checked.
  example: 'OSError: [Errno 116] Stale file handle'

- name: full disk
  pattern: '(?i)no space left|disk (quota|space)|QuotaExceeded|file write failed|unexpected pos \d+ vs'
  category: data
  advice: Free some space, or write elsewhere.
  example: 'OSError: [Errno 28] No space left on device'

- name: missing module or program
  pattern: '^(\w+\.)*(ModuleNotFound|PackageNotFound)Error|(?i:no module named|command not found$)'
  category: code
  verdict: fix_first
  advice: Correct the name, or install it in the job's environment.
  example: 'ModuleNotFoundError: No module named ''timm'''

- name: code that does not load
  pattern:
  - '^(\w+\.)*ImportError|can''t open file ''|\.(sh|py): No such file|shared libraries|cannot open shared object|undefined symbol|execve|failed to run .*: No such'
  - '(?i): not found$|bad interpreter|exec format error|Error while finding module'
  category: code
  verdict: fix_first
  example: 'ImportError: libfit.so: undefined symbol: step'

- name: mistake in the program
  pattern: '^(\w+\.)*(Name|UnboundLocal|Attribute|Type|Syntax|Indentation|Tab|Recursion|NotImplemented)Error|(?i:unbound variable|syntax error)'
  category: code
  verdict: fix_first
  example: 'NameError: name ''modle'' is not defined'

- name: wrong arguments
  pattern:
  - '^\S+: error: (unrec|argu|the foll|ambig|one of|too few)|(?i:no such (option|command))|^Error: (Missing|Invalid value|Got unexpected)'
  - 'Misconfiguration|Config\w*(Error|Exception)|omegaconf\.errors|ValidationError|UnrecognizedFlag|Could not override|Duplicate GPU detected'
  category: code
  verdict: fix_first
  example: 'train.py: error: unrecognized arguments: --lrr'

- name: access denied
  pattern: '(?i)gated ?repo|40[134] Client Error|HTTP Error 40[134]|RepositoryNotFound|is not a local folder|permission ?(denied|error)|AccessDenied|NoCredentials'
  category: data
  verdict: fix_first
  example: 'OSError: You are trying to access a gated repo.'

- name: port in use
  pattern: '(?i)address already in use|EADDRINUSE|failed to (listen|bind)'
  category: network
  verdict: retry_elsewhere
  advice: Give each job its own port.
  example: 'RuntimeError: Address already in use'

- name: failed link
  pattern: 'NCCL WARN NET/'
  category: network
  verdict: retry_elsewhere
  advice: Have the links of the node checked.
  example: 'NCCL WARN NET/IB : Got completion from peer 10.0.0.7 with error 12'

- name: lost peer
  pattern: '(?i)nccl|gloo|Rendezvous\w+Error|Dist(Network|Store)Error|timed out waiting|collective|ActorUnavailable|broken pipe|by peer'
  category: network
  guess: true
  verdict: retry
  example: 'Watchdog caught collective operation timeout'

- name: unreachable service
  pattern:
  - '(?i)connect(ion)? ?(error|refused|reset|closed|aborted|timed|timeout)|(could not|can''t|couldn''t|failed to|unable to) (connect|resolve|translate host)'
  - '(?i)name or service not known|name resolution|unreachable|no route to host|max retries|socket|\bssl|HTTP ?Error|URLError|UnknownHost|ReadTimeout|IncompleteRead|Service Unavailable|Too Many Requests|RateLimit'
  category: network
  verdict: retry
  example: 'ConnectionRefusedError: [Errno 111] Connection refused'

- name: timeout
  pattern: '\bTimeoutError\b|did not respond in time'
  category: network
  guess: true
  verdict: retry
  example: 'TimeoutError: no answer in 60 s'

- name: lost run
  pattern: '^lost: '
  verdict: retry
  example: 'lost: no output for 9 minutes after step 7'

- name: hang
  pattern: '^hung: |^went silent|^only heartbeats|(?i:watchdog timeout)'
  verdict: retry
  advice: If it recurs, take the stacks of all ranks with py-spy.
  example: 'hung: no output for 9 minutes after step 7'

- name: missing temporary file
  pattern: 'FileExistsError|FileNotFoundError.*(/tmp/|\.tmp|/\.cache/|\.triton|/dev/shm|\.lock|\.nfs|directory$)'
  category: data
  example: 'FileNotFoundError: [Errno 2] No such file or directory: ''kernel.json.tmp'''

- name: missing input
  pattern:
  - '(?i)FileNotFound|(couldn''t|could not|cannot|unable to) (find|open|create) [\w ]*files?\b|no such file|(file|path|directory|dataset|checkpoint) (\S+ )?not found'
  - '(?i)not exist|doesn''t exist|(is|not) a directory|Missing ?(input|output)|cannot be opened|does not appear to have a file'
  category: data
  verdict: fix_first
  example: 'FileNotFoundError: [Errno 2] No such file or directory: ''train.csv'''

- name: invalid input
  pattern:
  - '(?i)(Decode|Parser|EmptyData|Unpickling|EOF|Integrity|Data|UnidentifiedImage|DatasetGeneration|Safetensor)Error|Bad\w*zipFile|ArrowInvalid|PytorchStreamReader'
  - '(?i)\bcorrupt(ed)?\b|no such (table|column)|truncated|duplicate key|violates|decompress|could not convert|Failure in test'
  category: data
  example: 'UnicodeDecodeError: invalid start byte'

- name: divergence
  pattern: '^the loss became'
  advice: Lower the learning rate, or resume from an earlier checkpoint.
  example: 'the loss became NaN: loss=nan'

- name: fault outside the program
  pattern: '(?i)\b(timed out|timeout|died|is dead|unavailable|temporar\w+|try again|killed by|no (cuda )?gpus?|(cuda|gpu) (is )?not available|cuda\.is_available)\b'
  example: 'ValueError: the worker has died'

- name: misuse of tensors
  pattern:
  - '(?i)(Error|Exception)\b.*(\b(shapes?|sizes?|dim(ension)?s?|dtypes?|scalar type|same device|on device|state_dict|gradients?|grad|backward|out of (range|bounds))\b|device-side assert)'
  - '(?i)(Error|Exception)\b.*\b(expect(ed|s)|must|should be|only support\w*|not (supported|implemented|compatible)|unsupported|mismatch|no kernel image)\b'
  category: code
  verdict: fix_first
  example: 'RuntimeError: mat1 and mat2 shapes cannot be multiplied (4x8 and 9x2)'

- name: failed check
  pattern: '\b(Key|Index|Value|Assertion|ZeroDivision|Overflow|Lookup|InvalidArgument)Error\b|\b(NullPointer|IllegalArgument|ClassCast|ClassNotFound|\w*IndexOutOfBounds|NumberFormat|Arithmetic|Analysis)Exception\b|^StopIteration'
  category: code
  verdict: fix_first
  example: 'KeyError: ''label'''

- name: crash
  pattern: '^Error in |^\w+ Error\b|(?i:free\(\)|double free|not found|invalid device ordinal|segmentation|SIGSEGV|assert|panic|syntax|compilation|illegal)'
  category: code
  guess: true
  example: 'Segmentation fault (core dumped)'
