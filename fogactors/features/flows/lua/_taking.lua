-- The function that selects the work to publish for a flow.

--- @include flows/_advancing
--- @include flows/_ready
--- @include flows/_handlers
--- @include flows/_state
--- @import fogactors.features.flows.model: END, PAGE, PAGE_BYTES, UNFINISHED_WINDOWS

-- Takes the steps and error handlers that are ready to publish, and returns the fields of `FlowWork`. If the reply is
-- lost, its steps are taken again after their lease expires.
--
-- `turn_queue` and `turn_steps` describe a `WindowTurn`, if the flow has one.
local function take_work(flow, id, window_size, lease_ms, turn_queue, turn_steps)
  local ready, taken = flow .. ':ready', flow .. ':taken'
  if not redis.call('ZSCORE', DUE, id) then return {{}, 0, 0, 0, {}} end
  ignore_memory_limit()
  local now, lease = now_ms(), tonumber(redis.call('HGET', flow, 'lease')) or math.huge
  if lease <= now then fill(flow, END, 0) end
  if has_failed(flow) and number_at(flow, END) == 0 then -- A step's handlers fire when its result is recorded.
    fire(flow, tonumber(redis.call('HGET', flow, 'handler')), redis.call('HGET', flow, 'result:0') or '')
  end
  local runs, next_lease = take_handlers(flow, now, now + lease_ms)
  if #runs > 0 then
    redis.call('ZADD', DUE, now, id)
    return {{}, 1, 0, 0, runs}
  end
  if has(flow, END) then
    for queue in ready_queues(flow) do redis.call('ZREM', read_window(queue, now).waiting, id) end
    redis.call('ZADD', DUE, next_lease or now + lease_ms, id)
    if next_lease then return {{}, 0, 0, 0, runs} end
    local last = redis.call('HGET', flow, END)
    return {{}, 0, {read_state(flow, id), tonumber(last) >= 0 and read_results(flow, last, 0)}, 0, runs}
  end
  lease = math.min(lease, next_lease or math.huge)
  local steps, size, due = {}, 0, lease

  local function is_page_full() return #steps == PAGE or size >= PAGE_BYTES end

  -- Adds a step to the reply, and returns whether it did. A step has no task if it was cancelled before its turn.
  local function add(number, is_repeat, sequence)
    local task = redis.call('HGET', flow, 'task:' .. number)
    if not task then return false end
    redis.call('ZADD', taken, now + lease_ms, number)
    local generation = number_at(flow, 'generation:' .. number)
    steps[#steps + 1], size = {tonumber(number), task, is_repeat, sequence, generation}, size + #task
    return true
  end

  -- Takes up to `count` steps from a range of `ready`, and returns whether any steps remain in it.
  local function take(low, high, count, window)
    while count > 0 and not is_page_full() do
      local numbers, used = first_ready(ready, low, high, math.min(count, PAGE - #steps)), 0
      if #numbers == 0 then return false end
      while used < #numbers and not is_page_full() do
        used = used + 1
        if add(numbers[used], 0, window and window.sent + 1 or 0) then
          count = count - 1
          if window then window.sent = window.sent + 1 end
        end
      end
      redis.call('ZREM', ready, unpack(numbers, 1, used))
    end
    return #first_ready(ready, low, high, 1) > 0
  end

  -- Overdue steps were counted when they were first taken, so they reuse the latest sequence number.
  for _, number in ipairs(redis.call('ZRANGE', taken, '-inf', now, 'BYSCORE', 'LIMIT', 0, PAGE)) do
    if is_page_full() then break end
    local queue = node_of(flow, number).queue
    if not add(number, 1, queue and read_window(queue, now).sent or 0) then redis.call('ZREM', taken, number) end
  end
  local has_more = sort_ready(flow, 0, RANGE - 1)
  has_more = sort_ready(flow, DEFERRED, DEFERRED + now) or has_more or is_page_full()
  local counts = redis.call('HMGET', flow, 'queues', 'stored')
  local most = UNFINISHED_WINDOWS * window_size * (tonumber(counts[1]) or 0) + math.max(0, tonumber(counts[2]) or 0)
  for queue, low, high in ready_queues(flow) do
    local room = most - redis.call('ZCARD', taken)
    if queue == '' then
      has_more = take(low, high, window_size - redis.call('ZCARD', taken)) and is_page_full() or has_more
    elseif is_page_full() then
      has_more = true
    else
      if room <= 0 then room, high = math.huge, low + window_size end
      local window = read_window(queue, now)
      local count = allowance(window, window_size, id, queue == turn_queue and turn_steps, now, lease_ms)
      local remains = take(low, high, math.min(count, room), window)
      if remains and is_page_full() then
        has_more = true
      elseif remains and count < room then
        due = math.min(due, wait_for_turn(window, id, now, lease_ms))
      else
        redis.call('ZREM', window.waiting, id)
      end
      save_window(window)
    end
  end
  local overdue = redis.call('ZRANGE', taken, 0, 0, 'WITHSCORES')[2]
  local deferred = redis.call('ZRANGE', ready, DEFERRED, '+inf', 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')[2]
  if not overdue then -- A key of the wrong type can stall a flow. The resulting error makes the caller fail it.
    for _, key in ipairs({':open', ':pending'}) do redis.call('ZCARD', flow .. key) end
  end
  due = math.min(due, tonumber(overdue) or due, deferred and deferred - DEFERRED or due)
  redis.call('ZADD', DUE, has_more and now or due, id)
  return {steps, has_more and 1 or 0, 0, redis.call('ZCARD', taken), runs}
end
