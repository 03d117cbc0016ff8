-- Builds the environment of scripts. Returns the environment, the table that holds its contents, and a function that
-- runs a script.
--
-- Scripts of different users share a Lua state, so nothing that a script can reach may be writable. Every shared table
-- is therefore hidden behind an empty proxy, and the functions that bypass metatables are wrapped.
--
-- The time limit is checked between Lua instructions. C functions that could loop for long are therefore replaced.

local host = host
local error, next, pairs, pcall, rawget, rawset = error, next, pairs, pcall, rawget, rawset
local select, setmetatable, tonumber, tostring, type, unpack = select, setmetatable, tonumber, tostring, type, unpack
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local next_match, modf = string.next_match, math.modf

local READ_ONLY = 'Attempt to modify a readonly table'
-- Indices must stay below this bound, so that the C functions can add 1 to them.
local INDEX_MAX = 2 ^ 31 - 1
-- The number of elements that a C function may move or return. Moving that many takes a few milliseconds.
local RANGE_MAX = 2 ^ 18

-- Maps each proxy to the table that it hides.
local hidden = {}

local function reject_write()
  error(READ_ONLY, 2)
end

local function read_only(contents, visible_metatable)
  local proxy = setmetatable({}, { __index = contents, __newindex = reject_write, __metatable = visible_metatable })
  hidden[proxy] = contents
  return proxy
end

local empty = read_only({}, false)

local function check_table(value, name)
  if type(value) ~= 'table' then
    error("bad argument #1 to '" .. name .. "' (table expected, got " .. type(value) .. ')', 3)
  end
end

local function check_writable(value, name)
  if hidden[value] then
    error(READ_ONLY, 3)
  elseif type(value) ~= 'table' then
    error("bad argument #1 to '" .. name .. "' (table expected, got " .. type(value) .. ')', 3)
  end
end

local function check_index(value, position, name)
  local index = tonumber(value)
  if not (index and -INDEX_MAX < index and index < INDEX_MAX) then
    error('bad argument #' .. position .. " to '" .. name .. "' (index expected)", 3)
  end
  return (modf(index))
end

local globals = {
  _VERSION = _VERSION,
  assert = assert,
  error = error,
  getmetatable = getmetatable,
  ipairs = ipairs,
  rawequal = rawequal,
  select = select,
  tonumber = tonumber,
  tostring = tostring,
  type = type,
}

-- Access that bypasses metatables.

local function visible_next(t, key)
  return next(hidden[t] or t, key)
end
globals.next = visible_next

function globals.pairs(t)
  if hidden[t] then
    return visible_next, t, nil
  end
  check_table(t, 'pairs')
  return pairs(t)
end

function globals.rawget(t, key)
  return rawget(hidden[t] or t, key)
end

function globals.rawset(t, key, value)
  check_writable(t, 'rawset')
  return rawset(t, key, value)
end

function globals.setmetatable(t, metatable)
  check_writable(t, 'setmetatable')
  return setmetatable(t, metatable)
end

-- The range check of the original overflows (CVE-2025-46817).
function globals.unpack(t, first, last)
  check_table(t, 'unpack')
  first, last = check_index(first or 1, 2, 'unpack'), check_index(last or #t, 3, 'unpack')
  if last - first > RANGE_MAX then
    error('too many results to unpack', 2)
  end
  return unpack(t, first, last)
end

-- Catching errors. `host.caught` raises the error again if the script has exceeded a limit.
--
-- A protected function always returns one value here. With many values, Lua's pcall and xpcall exceed their stack frame,
-- which fails an assertion in debug builds.

local function pack(...)
  return { n = select('#', ...), ... }
end

local function all_results(body, ...)
  return pack(body(...))
end

local function first_result(body, ...)
  return (body(...))
end

function globals.pcall(...)
  local succeeded, result = pcall(all_results, ...)
  if succeeded then
    return true, unpack(result, 1, result.n)
  end
  result = host.caught(result)
  if type(result) == 'table' and type(rawget(result, 'err')) == 'string' then
    result = rawget(result, 'err')
  end
  return false, result
end

-- The handler runs after the stack has unwound. Otherwise it could run inside the hook, where no limit is checked.
function globals.xpcall(body, handler)
  local succeeded, result = pcall(all_results, body)
  if succeeded then
    return true, unpack(result, 1, result.n)
  end
  succeeded, result = pcall(first_result, handler, host.caught(result))
  if not succeeded then
    result = host.caught(result)
  end
  return false, result
end

-- string.gsub calls a replacement function through this global, which scripts cannot see.
function call_replacement(...)
  return pcall(first_result, ...)
end

local function run_script(script, on_error)
  return xpcall(function() return (script()) end, on_error)
end

-- The table library.

function table.insert(t, ...)
  check_writable(t, 'insert')
  local count = select('#', ...)
  if count == 1 then
    rawset(t, #t + 1, (...))
  elseif count == 2 then
    local position, value = ...
    position = check_index(position, 2, 'insert')
    if #t - position <= RANGE_MAX then
      return insert(t, position, value)
    end
    for index = #t, position, -1 do
      rawset(t, index + 1, rawget(t, index))
    end
    rawset(t, position, value)
  else
    error("wrong number of arguments to 'insert'", 2)
  end
end

function table.remove(t, position)
  check_writable(t, 'remove')
  local length = #t
  position = check_index(position or length, 2, 'remove')
  if length - position <= RANGE_MAX then
    return remove(t, position)
  elseif 1 <= position then
    local removed = rawget(t, position)
    for index = position, length - 1 do
      rawset(t, index, rawget(t, index + 1))
    end
    rawset(t, length, nil)
    return removed
  end
end

local function less_than(one, other)
  return one < other
end

-- The comparison is always a Lua function, so that the hook runs during the sort.
function table.sort(t, compare)
  check_writable(t, 'sort')
  sort(t, compare and function(one, other) return (compare(one, other)) end or less_than)
end

function table.concat(...)
  host.check_limits()
  return concat(...)
end

function table.foreach(t, visit)
  for key, value in globals.pairs(t) do
    local result = visit(key, value)
    if result ~= nil then
      return result
    end
  end
end

function table.foreachi(t, visit)
  for index = 1, #t do
    local result = visit(index, rawget(t, index))
    if result ~= nil then
      return result
    end
  end
end

table.setn = nil

-- The string library. The other functions that take patterns are defined in Rust.

function string.gmatch(text, pattern)
  local offset = 0
  local function advance(next_offset, ...)
    if next_offset then
      offset = next_offset
      return ...
    end
  end
  return function()
    return advance(next_match(text, pattern, offset))
  end
end

string.gfind, string.next_match, string.dump = string.gmatch, nil, nil

-- The environment.

for _, name in ipairs({ 'bit', 'cjson', 'cmsgpack', 'math', 'redis', 'string', 'struct', 'table' }) do
  globals[name] = read_only(_G[name], empty)
end
getmetatable('').__metatable = read_only({ __index = globals.string }, empty)

setmetatable(globals, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})
globals._G = read_only(globals, empty)

return globals._G, globals, run_script
