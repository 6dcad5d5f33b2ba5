-- Sets aside the keys that have the wrong type. `types` maps each type to the keys that must have it.

--- @include damage/_checked
--- @args types:json

for expected, keys in pairs(types) do
  for _, key in ipairs(keys) do
    local kind = redis.call('TYPE', key).ok
    if kind ~= expected and kind ~= 'none' then
      redis.call('UNLINK', key)
      set_aside(key, 'a value of the wrong type')
    end
  end
end
